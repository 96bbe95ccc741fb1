"""The user's prompt settings and saved statements, stored in `$XDG_CONFIG_HOME/raftsql`.

Scripts ignore the settings in `shell.toml`, so that a script behaves the same for every user.
Favorites are available both at the prompt and in scripts.
"""

import json
import os
import tomllib
from dataclasses import dataclass, field, fields
from pathlib import Path

from raftsql_shell.formats import MODES
from raftsql_shell.output import CommandError, did_you_mean


@dataclass(slots=True)
class ShellConfig:
    """The settings and their defaults, as documented in docs/reference/shell.md."""

    mode: str = "box"
    null: str | None = None
    width: list[int] = field(default_factory=list)
    timer: bool = True
    bail: bool = False
    keys: str = "emacs"
    """The key bindings: `emacs` or `vi`."""
    style: str = "default"
    """The name of the Pygments style for syntax highlighting."""
    suggest: bool = True
    """Whether to suggest the rest of the line from the history."""
    complete_while_typing: bool = True
    pager: str = ""
    """The pager command, or `off`. The default is $PAGER, or less if $PAGER is not set."""
    history: str = ""
    """The history file, or `off`. The default is `$XDG_STATE_HOME/raftsql/history`."""
    toolbar: bool = True


_CHOICES = {"mode": MODES, "keys": ("emacs", "vi")}


def config_directory() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "raftsql"


def state_directory() -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "raftsql"


def load(path: str | None = None) -> ShellConfig:
    """Read the settings from `path`, or from the default file if that exists."""
    file = Path(path).expanduser() if path else config_directory() / "shell.toml"
    try:
        settings = tomllib.loads(file.read_text(encoding="utf-8"))
    except FileNotFoundError:
        if path:
            raise CommandError(f"{file}: no such file") from None
        return ShellConfig()
    except (OSError, ValueError) as error:
        raise CommandError(f"{file}: {error}") from error
    config = ShellConfig()
    known = {setting.name: type(getattr(config, setting.name)) for setting in fields(config)}
    for name, value in settings.items():
        if name not in known:
            hint = did_you_mean(name, known, "expected one of " + ", ".join(known))
            raise CommandError(f"{file}: unknown setting: {name}; {hint}")
        expected = str if name == "null" else known[name]
        if type(value) is not expected:
            raise CommandError(f"{file}: {name} must be of type {expected.__name__}, not {value!r}")
        if name in _CHOICES and value not in _CHOICES[name]:
            raise CommandError(f"{file}: {name} must be one of {', '.join(_CHOICES[name])}")
        setattr(config, name, value)
    return config


def favorites() -> dict[str, str]:
    try:
        saved = tomllib.loads(_favorites_file().read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise CommandError(f"{_favorites_file()}: {error}") from error
    return {name: text for name, text in saved.items() if isinstance(text, str)}


def save_favorites(saved: dict[str, str]) -> None:
    """Replace the favorites file atomically."""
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
    """Quote a string for TOML. Unlike JSON, TOML forbids surrogate escapes and a raw DEL."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _favorites_file() -> Path:
    return config_directory() / "favorites.toml"
