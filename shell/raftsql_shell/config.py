"""The user's settings for the prompt, in `raftsql/shell.toml` of the configuration folder.

Scripts don't read them, so that a script works the same for every user. Favorites work in both.
"""

from __future__ import annotations

import json
import os
import tomllib
from dataclasses import dataclass, field, fields
from pathlib import Path

from raftsql_shell.formats import MODES
from raftsql_shell.output import CommandError, did_you_mean


@dataclass(slots=True)
class Config:
    """The settings with their defaults; docs/guides/shell.md describes each."""

    mode: str = "box"
    null: str | None = None
    width: list[int] = field(default_factory=list)
    timer: bool = True
    bail: bool = False
    keys: str = "emacs"
    """`emacs` or `vi`."""
    style: str = "default"
    """A style of Pygments."""
    suggest: bool = True
    """Suggest the rest of a line from history, in grey."""
    complete_while_typing: bool = True
    pager: str = ""
    """A program; empty: $PAGER, else less. `off`: none."""
    history: str = ""
    """A file; empty: in the folder for state. `off`: none."""
    toolbar: bool = True


_ONE_OF = {"mode": MODES, "keys": ("emacs", "vi")}


def config_folder() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "raftsql"


def state_folder() -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "raftsql"


def load(path: str | None = None) -> Config:
    """Read the settings. The default file need not exist."""
    file = Path(path).expanduser() if path else config_folder() / "shell.toml"
    try:
        given = tomllib.loads(file.read_text(encoding="utf-8"))
    except FileNotFoundError:
        if path:
            raise CommandError(f"{file}: no such file") from None
        return Config()
    except (OSError, ValueError) as error:
        raise CommandError(f"{file}: {error}") from error
    config = Config()
    known = {each.name: type(getattr(config, each.name)) for each in fields(config)}
    for name, value in given.items():
        if name not in known:
            hint = did_you_mean(name, known, "there are " + ", ".join(known))
            raise CommandError(f"{file}: there is no setting {name}; {hint}")
        wanted = str if name == "null" else known[name]
        if type(value) is not wanted:
            raise CommandError(f"{file}: {name} is a {wanted.__name__}, not {value!r}")
        if name in _ONE_OF and value not in _ONE_OF[name]:
            raise CommandError(f"{file}: {name} is one of {', '.join(_ONE_OF[name])}")
        setattr(config, name, value)
    return config


def favorites() -> dict[str, str]:
    try:
        found = tomllib.loads(_favorites_file().read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise CommandError(f"{_favorites_file()}: {error}") from error
    return {name: text for name, text in found.items() if isinstance(text, str)}


def save_favorites(saved: dict[str, str]) -> None:
    """Write all favorites; a crash leaves the old file or the new one."""
    file = _favorites_file()
    lines = [f"{_as_toml(name)} = {_as_toml(text)}\n" for name, text in sorted(saved.items())]
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        temporary = file.with_suffix(".new")
        temporary.write_text("".join(lines), encoding="utf-8")
        temporary.replace(file)
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}") from error


def _as_toml(text: str) -> str:
    """Return a TOML string: as in JSON, but without surrogates and with DEL escaped."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _favorites_file() -> Path:
    return config_folder() / "favorites.toml"
