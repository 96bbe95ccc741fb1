"""`raftsql restore --all`, which recreates every database and its users, and `--only`.

The order of the steps makes an interruption at any point safe:

1. Check every file and the nodes' disk space. Nothing has changed yet.
2. If the backup has users and the cluster has none, add a temporary admin. From now on, every
   database requires a login.
3. Create the missing databases, and replace the data of each.
4. Replace the users. In a new cluster, applications can't log in before all data is there.
5. Remove the temporary admin.

Every step can be repeated. The account that runs the restore is never changed, and the temporary
admin's password is derived from the backup, so a second run can always log in.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from contextlib import ExitStack, suppress
from typing import Any, Final

import msgspec
from blake3 import blake3

from raftsql.cli.backup_files import confirm_restore, note, size_and_time
from raftsql.cli.database import CHANGE_SECONDS
from raftsql.cli.restore_sources import Source, from_archive, from_directory
from raftsql.databases.catalog import MAX_DATABASES
from raftsql.replica.database import SPARE_BYTES
from raftsql_common.routing import MAIN
from raftsql_shell.admin import AdminClient, Unauthenticated
from raftsql_shell.backup import restore
from raftsql_shell.origins import check_foreign_main, describe_origin
from raftsql_shell.output import CommandError, pluralize

TEMPORARY_ADMIN: Final = "raftsql-restore"

_INCOMPLETE: Final = "the restore is INCOMPLETE; run the same command again"


def restore_all(main: AdminClient, options: argparse.Namespace) -> int:
    """Restore the selected databases from a directory or an archive, and return the exit code."""
    if options.entry is not None:
        raise CommandError("each database has its own log; use --at instead of --entry")
    if options.changed:
        raise CommandError("--all and --only restore only unchanged files; omit --changed")
    if options.source_database:
        raise CommandError("--all restores each database under its name; omit --source-database")
    started = time.monotonic()
    with ExitStack() as stack:
        if options.file is None:
            sources = from_archive(stack, main, options)
        else:
            sources = from_directory(stack, options)
        sources.sort(key=lambda source: source.name != MAIN)
        password = _temporary_password(sources[0])
        main, existing = _log_in(main, password)
        if options.file and len(sources) == 1 and options.cluster is None:
            check_foreign_main(sources[0].origin, main)
        needs_admin = _needs_admin(main, sources)
        _check_capacity(main, sources, existing)
        _confirm(main, sources, options)
        try:
            if needs_admin:
                add = {"password": password, "role": "ROLE_ADMIN"}
                main.call("Change", user=TEMPORARY_ADMIN, add=add)
                main = main.as_user(TEMPORARY_ADMIN, password)
            restored = _restore(main, sources, existing, options)
        except CommandError as error:
            raise type(error)(f"{error}\n{_INCOMPLETE}") from error
        except BaseException:
            print(_INCOMPLETE, file=sys.stderr)
            raise
    left_out = sorted({*existing, *options.exclude} - {source.name for source in sources})
    _report(restored, left_out, time.monotonic() - started, options)
    return 0


def _temporary_password(main: Source) -> str:
    """Return a password that only a holder of the backup can compute, or "" if it has no admin."""
    verifiers = sorted(user.verifier for user in main.users if user.role == "admin")
    if not verifiers:
        return ""
    return blake3(b"".join(verifiers), derive_key_context="raftsql restore").hexdigest()


def _log_in(main: AdminClient, password: str) -> tuple[AdminClient, dict[str, int]]:
    """Return a client that the cluster accepts, and the size of each database."""

    def sizes(admin: AdminClient) -> dict[str, int]:
        return {d["name"]: d["size_bytes"] for d in admin.call("ListDatabases")["databases"]}

    try:
        return main, sizes(main)
    except Unauthenticated as error:
        if password:
            with suppress(Unauthenticated):  # An interrupted restore may have left its admin.
                temporary = main.as_user(TEMPORARY_ADMIN, password)
                return temporary, sizes(temporary)
        raise CommandError(
            f"{error}. If this backup was restored before, log in as one of its admins"
        ) from error


def _needs_admin(main: AdminClient, sources: list[Source]) -> bool:
    """Return whether the temporary admin must be added. Raise CommandError if that can't help."""
    if _user_names(main) or not any(source.required_login for source in sources):
        return False
    if sources[0].name != MAIN:
        raise CommandError(
            "the backup required a login, but this cluster has no users; restore main too, or add"
            " an admin first with `raftsql user add`"
        )
    if not sources[0].users:
        raise CommandError(
            "the cluster required a login later, but had no admin at that time; add an admin to"
            " this cluster with `raftsql user add`, so that the data is not open to everyone"
        )
    return True


def _check_capacity(main: AdminClient, sources: list[Source], existing: dict[str, int]) -> None:
    if len({*existing, *(source.name for source in sources)}) > MAX_DATABASES:
        raise CommandError(f"too many databases (maximum {MAX_DATABASES}); drop some first")
    needed = growth = 0
    for source in sources:  # A node stores each file before it deletes the old one.
        size = source.path.stat().st_size
        needed = max(needed, growth + size + SPARE_BYTES)
        growth += max(size - existing.get(source.name, 0), 0)
    for node, available in main.call("ListSpace")["available_bytes"].items():
        if available < needed:
            raise CommandError(
                f"not enough disk space, so nothing was changed: node {node} needs"
                f" {(needed - available >> 20) + 1} MiB more to keep min_free_bytes free"
            )


def _confirm(main: AdminClient, sources: list[Source], options: argparse.Namespace) -> None:
    names = [source.name for source in sources]
    plan = [f"source: {options.file or options.source or 'the configured archive'}"]
    plan += [f"  {describe_origin(source.origin)}" for source in sources]
    cluster = f"cluster {main.leader()['cluster']} at {','.join(main.address.nodes)}"
    plan.append(f"target: {', '.join(names)} in {cluster}")
    confirm_restore(plan, f"the data and the users of {', '.join(names)}", options)


def _restore(
    main: AdminClient, sources: list[Source], existing: dict[str, int], options: argparse.Namespace
) -> list[dict[str, Any]]:
    """Replace the data and then the users of each database, and return the results."""
    clients = [main.for_database(source.name) for source in sources]
    requires_login, results = bool(_user_names(main)), []
    for admin, source in zip(clients, sources, strict=True):
        try:
            if source.name not in existing:
                main.call("CreateDatabase", seconds=CHANGE_SECONDS, name=source.name)
            if requires_login and not _user_names(admin):
                raise CommandError("it has not received the admins of main yet")
            index = restore(admin, source.path)
        except CommandError as error:
            raise type(error)(f"cannot restore {source.name}: {error}") from error
        result = {"name": source.name, "source": source.label, "index": index}
        results.append(result | {"size_bytes": source.path.stat().st_size, "users": 0})
        if not options.json:
            print(f"{source.name}: restored {source.label}", flush=True)
    if any(source.users or (options.only and source.required_login) for source in sources):
        # `main` is first, because its old admins could hide users of the other databases.
        for admin, source, result in zip(clients, sources, results, strict=True):
            if source.users or source.name != MAIN:
                result["users"] = _replace_users(admin, source)
    if main.user == TEMPORARY_ADMIN:
        main.call("Change", user=TEMPORARY_ADMIN, remove=True)
    return results


def _replace_users(admin: AdminClient, source: Source) -> int:
    """Replace a database's users, name those that differ from the backup, and count the others."""
    saved = {user.name: user for user in source.users if user.name != TEMPORARY_ADMIN}
    accounts = [
        {
            "name": user.name,
            "verifier": user.verifier,
            "role": f"ROLE_{user.role.upper()}",
            "tables": {table: f"ROLE_{role.upper()}" for table, role in user.tables.items()},
        }
        for user in saved.values()
    ]
    before = _export_users(admin)
    admin.call("ImportUsers", accounts=accounts)
    after = _export_users(admin)
    if removed := sorted(before.keys() - after.keys() - {TEMPORARY_ADMIN}):
        note(f"removed users of {source.name} that the backup lacks: {', '.join(removed)}")
    kept = [name for name, user in saved.items() if after.get(name) != msgspec.structs.asdict(user)]
    for name in kept:
        reason = "it runs this restore" if source.name == MAIN else "it is an admin of main"
        note(f"user {name} of {source.name} keeps its current password and role, because {reason}")
    return len(saved) - len(kept)


def _export_users(admin: AdminClient) -> dict[str, dict[str, Any]]:
    return {account["name"]: account for account in admin.call("ExportUsers")["accounts"]}


def _user_names(admin: AdminClient) -> list[str]:
    return [user["user"] for user in admin.call("List")["users"]]


def _report(
    restored: list[dict[str, Any]], left_out: list[str], seconds: float, options: argparse.Namespace
) -> None:
    if left_out:
        note(f"these databases were not restored: {', '.join(left_out)}")
    if options.json:
        result = {"databases": restored, "left_out": left_out, "seconds": round(seconds, 3)}
        print(json.dumps(result))
        return
    users = pluralize(sum(each["users"] for each in restored), "user")
    amount = size_and_time(sum(each["size_bytes"] for each in restored), seconds)
    print(f"restored {pluralize(len(restored), 'database')} and {users}: {amount}")
