"""The settings of a node, with type, default and help, from flags, environment and a TOML file.

Flags win over the environment, the environment over the file, the file over defaults. The command
line, its help and docs/reference/configuration.md are made from SETTINGS: to add a setting, add one line
there and run `make configuration`.
"""

from __future__ import annotations

import argparse
import difflib
import ipaddress
import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from raftsql.replica.timeouts import DEFAULT_TIMEOUTS, MAX_TIMEOUT_MS

T = TypeVar("T")


def address(given: object) -> str:
    """Read host:port, with both parts."""
    host, colon, port = str(given).rpartition(":")
    is_url = "/" in host  # A URL, as in RAFTSQL_URL, is no address of a node.
    if is_url or not colon or not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError(f"{given!r} is not host:port; write it as in 127.0.0.1:4001")
    return str(given)


class BadSettings(Exception):
    """A setting can't be used. The message says which one, and what to do."""


class Setting(msgspec.Struct, frozen=True):
    name: str
    kind: SettingType
    default: Any
    help: str
    reloadable: bool

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return "RAFTSQL_" + self.name.upper()


def _setting(default: T, kind: SettingType, help: str, *, reloadable: bool = False) -> T:
    """Define a setting as a field."""
    return field(default=default, metadata={"kind": kind, "help": help, "reloadable": reloadable})


def _reloadable(default: T, kind: SettingType, help: str) -> T:
    """Define a setting that changes on SIGHUP."""
    return _setting(default, kind, help, reloadable=True)


DATA_DIR: Final = Path("raftsql-data")


class SettingType(msgspec.Struct, frozen=True):
    """The reader of a value, and the value's name in the help."""

    read: Callable[[Any], Any]
    metavar: str


def whole(unit: str = "", *, least: int = 1, most: int = 1 << 53) -> SettingType:
    """Return the type of a whole number from `least` to `most`."""

    def read(given: object) -> int:
        try:
            number = int(str(given))  # As text, so that neither True nor 1.5 passes.
        except ValueError:
            what = f"{unit} as a whole number" if unit else "a whole number"
            raise ValueError(f"{given!r} is no whole number; write {what}") from None
        if number < least:
            raise ValueError(f"{number} is too little; write {least} or more")
        if number > most:
            raise ValueError(f"{number} is too much; write {most} or less")
        return number

    return SettingType(read, "MS" if unit == "milliseconds" else "N")


MS: Final = whole("milliseconds")
SECONDS: Final = whole("seconds")
ENTRIES: Final = whole("entries")
BYTES: Final = whole("bytes")


def choice(*names: str) -> SettingType:
    def read(given: object) -> str:
        if given not in names:
            raise ValueError(f"{given!r} is none of them; write {' or '.join(names)}")
        return str(given)

    return SettingType(read, "|".join(names))


ADDRESS: Final = SettingType(address, "HOST:PORT")


def several_addresses(given: object) -> tuple[str, ...]:
    """Read addresses that are separated by commas, or a list of them."""
    parts = given if isinstance(given, list | tuple) else str(given).split(",")
    return tuple(address(str(part).strip()) for part in parts if str(part).strip())


ADDRESSES: Final = SettingType(several_addresses, "HOST:PORT,...")

FALSE: Final = ("0", "false", "no", "off", "")
TRUE: Final = ("1", "true", "yes", "on")


def boolean(given: object) -> bool:
    if isinstance(given, bool):
        return given
    word = str(given).lower()
    if word not in (*TRUE, *FALSE):
        raise ValueError(f"{given!r} is neither true nor false; write one of these")
    return word in TRUE


SWITCH: Final = SettingType(boolean, "")
"""Its flag needs no value."""


def folder(given: object) -> Path:
    if not isinstance(given, str | Path) or not str(given):
        raise ValueError(f"{given!r} is no path; write it in quotes")
    return Path(given)


PATH: Final = SettingType(folder, "PATH")


def string(given: object) -> str:
    if not isinstance(given, str):
        raise ValueError(f"{given!r} is no text; write it in quotes")
    return given


TEXT: Final = SettingType(string, "TEXT")
INTEGER: Final = whole(least=-(1 << 31), most=(1 << 31) - 1)


@dataclass(frozen=True, slots=True)
class ServeSettings:
    data_dir: Path = _setting(DATA_DIR, PATH, "where the node keeps everything")  # noqa: RUF009
    listen: str = _setting("127.0.0.1:4001", ADDRESS, "the one port for clients and peers")
    advertise: str = _setting("", ADDRESS, "the address that others connect to (default: listen)")
    http: str = _setting("", ADDRESS, "serve /metrics, /livez and /readyz at this address")
    http_sql: bool = _setting(False, SWITCH, "serve SQL over HTTP at the address of http")
    console: bool = _setting(False, SWITCH, "serve the console at the address of http")
    console_idle_seconds: int = _setting(
        1_800, SECONDS, "a login to the console ends after so long without use"
    )
    node_id: int | None = _setting(None, whole(), "the node's number; else the cluster gives one")
    join: tuple[str, ...] = _setting((), ADDRESSES, "nodes of the cluster; may name itself")
    bootstrap_expect: int | None = _setting(
        None, whole(), "form a cluster once so many, and all of `join`, are there"
    )
    learner: bool = _setting(False, SWITCH, "join without a vote, for good")
    priority: int = _setting(0, INTEGER, "members of higher priority become leader when up to date")
    mode: str = _setting(
        "pinned", choice("pinned", "strict"), "how SQL with time or randomness is treated"
    )
    free_bytes_min: int = _reloadable(
        2 << 30,
        whole("bytes", least=0),
        "Disk space in bytes that writes must leave free, but at most a fifth of the disk",
    )
    read_workers_max: int = _reloadable(
        16,
        whole("reads", least=1),
        "Maximum number of reads that run in worker processes concurrently",
    )
    read_memory_bytes_max: int = _setting(
        1 << 30,
        whole("bytes", least=64 << 20),
        "Maximum memory of one read worker process in bytes; SQLite may use half",
    )
    heartbeat_ms: int = _setting(75, MS, "time between two messages of a leader")
    election_ms: int = _setting(750, MS, "silence after which others campaign")
    lease_ms: int = _setting(300, MS, "Leader lease duration in milliseconds")
    drift_ms: int = _setting(
        30, whole("milliseconds", least=0), "Maximum clock drift per lease in milliseconds"
    )
    log_entries_max: int = _reloadable(200_000, ENTRIES, "the log is shortened when it is longer")
    log_tail_entries: int = _reloadable(20_000, ENTRIES, "entries that stay for slow followers")
    log_bytes_max: int = _reloadable(
        512 << 20, BYTES, "it is shortened too when it takes more; a quarter stays"
    )
    ship_bytes_per_second: int = _setting(64 << 20, BYTES, "bound on sending a snapshot")
    restore_bytes_per_second: int = _setting(
        0, whole("bytes", least=0), "bound on sending a file that is restored; 0: none"
    )
    archive_to: str = _reloadable(
        "", TEXT, "archive the log here, to restore any moment; a folder or s3://…"
    )
    archive_every_seconds: int = _reloadable(
        10, SECONDS, "how often new writes are sent to the archive"
    )
    archive_keep_days: int = _reloadable(7, whole("days"), "how far back it goes")
    verify_every_seconds: int = _reloadable(
        3_600,
        whole("seconds", least=0),
        "compare the rows of all nodes so often, with a tenth of a core of each; 0: never",
    )
    ready_lag_entries: int = _reloadable(
        1_000, ENTRIES, "so far behind, /readyz still says that the node is ready"
    )
    allow_fingerprint: str = _reloadable(
        "", TEXT, "accept peers of this other fingerprint, while upgrading"
    )
    tls_cert: str = _setting("", TEXT, "this node's certificate, with those between it and its CA")
    tls_key: str = _setting("", TEXT, "the certificate's private key")
    tls_ca: str = _setting("", TEXT, "the CA of the nodes' certificates: peers must have one of it")
    tls_client_ca: str = _setting("", TEXT, "let in only clients with a certificate of this CA")
    tls_peer_cert: str = _setting("", TEXT, "another certificate for speaking with peers")
    tls_peer_key: str = _setting("", TEXT, "its private key")
    tls_peer_ca: str = _setting("", TEXT, "the CA of peers' certificates, if it is not --tls-ca")
    peer_port_offset: int = _setting(
        1_000, whole(), "with TLS, peers are served at the clients' port plus this"
    )
    secret_file: str = _setting(
        "~/.raftsql/secret", TEXT, "the cluster's secret, the same at all nodes; made if missing"
    )
    auth: str = _setting(
        "auto",
        choice("auto", "on"),
        "whether callers must be users: once there are any and beyond loopback, or always",
    )
    audit_log: str = _reloadable(
        "", TEXT, "write the audit log to this file, not to the node's log"
    )
    insecure: bool = _setting(False, SWITCH, "listen beyond loopback without TLS and users")
    log_level: str = _reloadable(
        "info", choice("debug", "info", "warning", "error"), "what is logged"
    )
    log_format: str = _reloadable("text", choice("text", "json"), "how it is logged")
    tracing: bool = _setting(
        False, SWITCH, "record spans of the requests whose clients do; exported by OTEL_*"
    )
    statement_timeout_ms: int = _reloadable(
        DEFAULT_TIMEOUTS.statement_ms, MS, "Maximum execution time of a statement in milliseconds"
    )
    transaction_timeout_ms: int = _reloadable(
        DEFAULT_TIMEOUTS.transaction_ms,
        MS,
        "Maximum time in milliseconds that a transaction may keep other writers waiting",
    )
    idle_transaction_timeout_ms: int = _reloadable(
        DEFAULT_TIMEOUTS.idle_ms,
        MS,
        "Maximum time in milliseconds that a transaction may be idle while other writers wait",
    )
    max_timeout_ms: int = _reloadable(
        MAX_TIMEOUT_MS,
        MS,
        "Maximum value in milliseconds to which a connection may raise its own timeouts",
    )
    slow_statement_ms: int = _reloadable(
        1_000, whole("milliseconds", least=0), "log statements that take longer; 0: none"
    )

    @property
    def join_others(self) -> list[str]:
        """The addresses of `join` without this node's own."""
        return [address for address in self.join if address != self.advertise]


SETTINGS: Final = tuple(
    Setting(one.name, default=one.default, **one.metadata) for one in fields(ServeSettings)
)


def check(settings: ServeSettings) -> None:
    """Refuse settings that contradict each other or can't work."""
    if settings.heartbeat_ms * 2 >= settings.lease_ms:
        raise BadSettings("lease_ms must be more than two heartbeats: raise it, or heartbeat less")
    if settings.lease_ms > settings.election_ms:
        raise BadSettings("lease_ms may not exceed election_ms: a campaign could break a lease")
    if settings.drift_ms >= settings.lease_ms:
        raise BadSettings("drift_ms must be less than lease_ms")
    if settings.bootstrap_expect and settings.bootstrap_expect > 1 and not settings.join:
        raise BadSettings("--bootstrap-expect needs --join: where are the others to be found?")
    if settings.archive_to:
        from raftsql.server.backup_files import BackupFileError, destination

        try:
            destination(settings.archive_to)
        except BackupFileError as error:
            raise BadSettings(f"archive_to: {error}") from error
    if settings.http == settings.listen:
        raise BadSettings("--http and --listen need a port each")
    _check_http(settings)
    _check_reach(settings)
    _check_tls(settings)


def _check_http(settings: ServeSettings) -> None:
    if not (settings.console or settings.http_sql):
        return
    flag = "--console" if settings.console else "--http-sql"
    if not settings.http:
        raise BadSettings(f"{flag} needs --http: at which address is it to be served?")
    if not (settings.insecure or settings.tls_cert or is_loopback(settings.http)):
        raise BadSettings(
            f"{flag} on {settings.http} would take passwords in the clear: name a certificate "
            "with --tls-cert, --tls-key and --tls-ca (see docs/operations/security.md), serve it on "
            "127.0.0.1, or pass --insecure where the network itself is trusted"
        )


def _check_tls(settings: ServeSettings) -> None:
    own = {"tls_cert": settings.tls_cert, "tls_key": settings.tls_key}
    own["tls_ca"] = settings.tls_ca or settings.tls_peer_ca
    missing = [name for name, value in own.items() if not value]
    others = settings.tls_client_ca or settings.tls_peer_cert or settings.tls_peer_key
    if missing and (len(missing) < len(own) or others):
        raise BadSettings(f"TLS needs {', '.join(missing)} too: see docs/operations/security.md")
    if bool(settings.tls_peer_cert) != bool(settings.tls_peer_key):
        raise BadSettings("tls_peer_cert and tls_peer_key go together: give both, or none")
    port = int(settings.listen.rpartition(":")[2])
    if settings.tls_cert and port + settings.peer_port_offset > 65_535:
        raise BadSettings("peer_port_offset leads beyond the last port: choose a lower port")


def _check_reach(settings: ServeSettings) -> None:
    if not (settings.insecure or settings.tls_cert or is_loopback(settings.listen)):
        host = host_of(settings.listen)
        raise BadSettings(
            f"{host} can be reached from other machines, and this node has neither TLS nor users: "
            "name a certificate with --tls-cert, --tls-key and --tls-ca (see docs/operations/security.md), "
            "listen on 127.0.0.1, or pass --insecure where the network itself is trusted"
        )
    if host_of(settings.advertise) in ALL_INTERFACES:
        raise BadSettings(
            f"others can't reach {settings.advertise}: name this machine's own address with "
            "--advertise"
        )


def demands_users(settings: ServeSettings) -> bool:
    """Return whether every caller must log in, even before there are users."""
    local = is_loopback(settings.listen)
    if settings.console or settings.http_sql:
        local = local and is_loopback(settings.http)
    return settings.auth == "on" or not (local or settings.insecure)


ALL_INTERFACES: Final = ("0.0.0.0", "[::]", "::")


def host_of(address: str) -> str:
    return address.rpartition(":")[0]


def is_loopback(address: str) -> bool:
    """Return whether only this machine can reach a host:port."""
    host = host_of(address)
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


DEFAULT: Final = "default"

OTHER_VARIABLES: Final = ("CONFIG", "URL")
"""Variables of raftsql that are not settings of a node."""

_USER_IN_URL: Final = re.compile(r"(?<=://)[^/@]*@")


class Configuration(msgspec.Struct, frozen=True):
    settings: ServeSettings
    sources: Mapping[str, str]
    warnings: tuple[str, ...] = ()
    """Probable mistakes, for the log."""


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add a flag for every setting; its default is None."""
    parser.add_argument("--config", type=Path, metavar="FILE", help="a TOML file with settings")
    parser.add_argument(
        "--print-config", action="store_true",
        help="print the settings that would be in force and where each comes from, and end",
    )  # fmt: skip
    for setting in SETTINGS:
        shown = _shown_default(setting)
        text = setting.help + (f" (default: {shown})" if shown else "")
        if setting.kind is SWITCH:
            parser.add_argument(setting.flag, action="store_true", default=None, help=setting.help)
        else:
            parser.add_argument(
                setting.flag, metavar=setting.kind.metavar, help=text.replace("%", "%%")
            )


def _shown_default(setting: Setting) -> str:
    return "" if setting.default in (None, (), "", False) else str(setting.default)


def decide(given: argparse.Namespace, environment: Mapping[str, str]) -> Configuration:
    """Decide the settings: flags first, then environment, file and defaults."""
    file_name = given.config or environment.get("RAFTSQL_CONFIG")
    from_file = _read_file(Path(file_name)) if file_name else {}
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for setting in SETTINGS:
        if getattr(given, setting.name) is not None:
            source, value = setting.flag, getattr(given, setting.name)
        elif environment.get(setting.variable):
            source, value = setting.variable, environment[setting.variable]
        elif setting.name in from_file:
            source, value = str(file_name), from_file[setting.name]
        else:
            sources[setting.name] = DEFAULT
            continue
        values[setting.name] = _read(setting, value, source)
        sources[setting.name] = source
    settings = ServeSettings(**values)
    if not settings.advertise:
        settings = replace(settings, advertise=settings.listen)
        sources["advertise"] = "as listen"
    check(settings)
    return Configuration(settings, sources, tuple(_misspelt_variables(environment)))


def _read(setting: Setting, value: object, source: str) -> Any:
    named = source if source in (setting.flag, setting.variable) else f"{setting.name} in {source}"
    try:
        return setting.kind.read(value)
    except (ValueError, TypeError) as error:
        raise BadSettings(f"{named}: {error}") from None


def _read_file(path: Path) -> dict[str, Any]:
    import tomllib  # Imported here, because most nodes have no file.

    try:
        content = tomllib.loads(path.read_text())
    except OSError as error:
        raise BadSettings(f"the settings in {path} can't be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise BadSettings(f"the settings in {path} can't be read: they are not UTF-8") from error
    except tomllib.TOMLDecodeError as error:
        raise BadSettings(f"{path} is not TOML: {error}") from error
    known = [setting.name for setting in SETTINGS]
    for name in content:
        if name not in known:
            near = _nearest(name, known) or _nearest(name.replace("-", "_"), known)
            hint = f"did you mean {near!r}?" if near else "see `raftsql serve --help`"
            raise BadSettings(f"{path}: there is no setting {name!r}; {hint}")
    return content


def _nearest(name: str, known: Iterable[str]) -> str:
    return next(iter(difflib.get_close_matches(name, known, 1, 0.8)), "")


def _misspelt_variables(environment: Mapping[str, str]) -> Iterable[str]:
    """Yield warnings of variables with nearly the name of a setting. Others may belong to another
    program: Kubernetes sets RAFTSQL_PORT and similar ones for a service with this name."""
    known = [*(setting.name.upper() for setting in SETTINGS), *OTHER_VARIABLES]
    for variable in environment:
        name = variable.removeprefix("RAFTSQL_")
        if name != variable and name not in known and (near := _nearest(name, known)):
            yield f"{variable} in the environment is no setting; did you mean RAFTSQL_{near}?"


def printed(configuration: Configuration) -> str:
    """Return the current settings as a file, with the source of each."""
    lines = [_line(setting, configuration) for setting in SETTINGS]
    width = max(len(line) for line, _ in lines)
    return "\n".join(f"{line:{width}}  # {source}" for line, source in lines)


def _line(setting: Setting, configuration: Configuration) -> tuple[str, str]:
    value = getattr(configuration.settings, setting.name)
    source = configuration.sources[setting.name]
    if value is None or value == "":
        return f"# {setting.name} =", "not set"
    if isinstance(value, str):
        value = _USER_IN_URL.sub("********@", value)
    return f"{setting.name} = {as_toml(value)}", source


def as_toml(value: object) -> str:
    """Return a value in the syntax of TOML. Its strings and lists are those of JSON, except for
    surrogates."""
    return json.dumps(value, ensure_ascii=False, default=str)


def after_reload(
    running: ServeSettings, wanted: ServeSettings
) -> tuple[ServeSettings, list[str], list[str]]:
    """Return the settings that a running node can use now, the names of those that have changed,
    and of those that need a restart."""
    now: dict[str, Any] = {}
    later = []
    for setting in SETTINGS:
        value = getattr(wanted, setting.name)
        if value != getattr(running, setting.name):
            if setting.reloadable:
                now[setting.name] = value
            else:
                later.append(setting.name)
    return replace(running, **now), list(now), later


def table() -> str:
    """Return the settings as a Markdown table for docs/reference/configuration.md."""
    rows = ["| setting | what it is | default | reload |", "|---|---|---|---|"]
    for setting in SETTINGS:
        shown = _shown_default(setting)
        default = f"`{shown}`" if shown else ("off" if setting.kind is SWITCH else "")
        help_text = setting.help
        if ":" in setting.kind.metavar or "|" in setting.kind.metavar:  # N or TEXT tells nothing.
            help_text += f" ({setting.kind.metavar})"
        help_text = help_text.replace("|", r"\|")
        reload = "yes" if setting.reloadable else ""
        rows.append(f"| `{setting.name}` | {help_text} | {default} | {reload} |")
    return "\n".join(rows)
