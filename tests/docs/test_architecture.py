"""Checks that the functions mentioned in ARCHITECTURE.md and docs/internals exist."""

import re
from functools import cache

from tests.docs.markdown import ROOT

NAMED = re.compile(r"`(?P<home>\w+)\.(?P<name>[a-z_]\w+)`")
SUFFIXES = {"md", "py", "toml", "txt", "yml"}


@cache
def sources_by_name() -> dict[str, str]:
    """Return the source code of every module and class, keyed by name."""
    sources: dict[str, str] = {}
    for directory in ("raftsql", "driver", "shell", "proto"):
        for path in (ROOT / directory).rglob("*.py"):
            text = path.read_text(encoding="utf-8")
            sources[path.stem] = sources.get(path.stem, "") + text
            for part in re.split(r"^(?=class )", text, flags=re.MULTILINE)[1:]:
                name = re.match(r"class (\w+)", part)
                assert name is not None
                sources[name[1]] = sources.get(name[1], "") + part
    return sources


def test_mentioned_functions_exist() -> None:
    named = [
        (match["home"], match["name"])
        for page in (ROOT / "ARCHITECTURE.md", *ROOT.glob("docs/internals/*.md"))
        for match in NAMED.finditer(page.read_text(encoding="utf-8"))
        if match["name"] not in SUFFIXES
    ]
    assert named
    assert [
        f"{home}.{name}"
        for home, name in named
        if not re.search(
            rf"^ *(?:async )?def {name}\b", sources_by_name().get(home, ""), re.MULTILINE
        )
    ] == []
