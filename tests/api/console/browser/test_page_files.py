"""Static checks of the console's files: color contrast, markup injection and CSP compliance."""

import re
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[4] / "raftsql/api/console/page"
SCRIPTS = sorted(PAGE.glob("*.js"))
MIN_CONTRAST = 4.5
"""Minimum contrast ratio for text under WCAG 2 level AA."""

BACKGROUNDS = {
    "paper": ("ink", "soft", "live", "bad"),
    "sheet": (
        "ink", "soft", "live", "warn", "bad", "t-keyword", "t-function", "t-text", "t-number",
        "t-comment", "t-parameter",
    ),
    "sunk": ("ink", "soft"),
    "live": ("on-live",),
    "live-soft": ("ink", "soft", "live"),
    "warn-soft": ("warn",),
    "bad-soft": ("bad", "soft"),
}  # fmt: skip
PAIRS = [(front, back) for back, fronts in BACKGROUNDS.items() for front in fronts]


def luminance(color: str) -> float:
    """Return a color's relative luminance, as defined by WCAG 2."""
    parts = [int(color[at : at + 2], 16) / 255 for at in (1, 3, 5)]
    linear = [
        part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts
    ]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def contrast(one: str, other: str) -> float:
    """Return the contrast ratio between two colors."""
    low, high = sorted((luminance(one), luminance(other)))
    return (high + 0.05) / (low + 0.05)


def themes() -> dict[str, dict[str, str]]:
    """Return the named colors of each theme."""
    text = (PAGE / "console.css").read_text()
    matches = re.findall(r"--([\w-]+): light-dark\((#[0-9a-f]{6}), (#[0-9a-f]{6})\);", text)
    return {
        "light": {name: light for name, light, _ in matches},
        "dark": {name: dark for name, _, dark in matches},
    }


@pytest.mark.parametrize("theme", ["light", "dark"])
@pytest.mark.parametrize(("front", "back"), PAIRS)
def test_text_has_sufficient_contrast(theme: str, front: str, back: str) -> None:
    colors = themes()[theme]
    assert contrast(colors[front], colors[back]) >= MIN_CONTRAST


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_white_has_sufficient_contrast_on_member_colors(theme: str) -> None:
    colors = themes()[theme]
    for number in range(5):
        assert contrast("#ffffff", colors[f"hue{number}"]) >= MIN_CONTRAST


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.name)
def test_script_is_typed_and_never_parses_markup(path: Path) -> None:
    text = path.read_text()
    assert text.startswith("// @ts-check\n")
    for word in (
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
        "new Function",
        "setAttribute('style'",
        "DOMParser",
    ):
        assert word not in text, f"{path.name} has {word}"
    for source in re.findall(r"from '(.*?)'", text):
        assert (PAGE / source).is_file(), source


def test_no_external_or_inline_resources() -> None:
    for path in PAGE.iterdir():
        addresses = set(re.findall(r"https?://[\w.]+", path.read_text()))
        assert addresses <= {"http://www.w3.org"}, path.name
    html = (PAGE / "index.html").read_text()
    assert " style=" not in html
    assert not re.search(r"\son\w+=", html)
    assert re.findall(r"<script[^>]*>[^<]", html) == []
    for name in re.findall(r'"static/([\w.]+)"', html):
        assert (PAGE / name).is_file()


def test_no_unused_files() -> None:
    texts = "".join(path.read_text() for path in PAGE.iterdir())
    assert [
        path.name for path in PAGE.iterdir() if path.name not in texts and path.name != "index.html"
    ] == []
