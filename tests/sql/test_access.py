"""Permission checks, and changes to users and grants."""

import pytest

from raftsql.sql import access
from raftsql.sql.access import (
    CHANGES_SCHEMA,
    NO_USERS,
    READS,
    WRITES,
    Access,
    Account,
    AddUser,
    Change,
    Grant,
    InvalidAccessChange,
    Reencrypt,
    RemoveUser,
    ReplaceUsers,
    Revoke,
    Role,
    SetSecret,
    apply_change,
)
from raftsql.sql.commands import encode

KNOWN = {name: name for name in ("orders", "secrets", "docs", "sqlite_sequence")}
KNOWN["docs_content"] = "docs"


def after(*changes: Change, start: Access = NO_USERS, by: int = 1) -> Access:
    """Return the access state after the user `by` makes `changes`.

    The changes get log indexes from 10 upward.
    """
    for index, change in enumerate(changes, start=10):
        start = apply_change(start, change, by=by, index=index)
    return start


ROOT = AddUser("root", b"hash", Role.ADMIN)
ANN = AddUser("ann", b"hash")


def test_first_user_must_be_admin() -> None:
    with pytest.raises(InvalidAccessChange, match="admin"):
        after(ANN)


def test_replacing_users_keeps_requester_and_unchanged_passwords() -> None:
    before = after(ROOT, ANN, AddUser("bob", b"hash"), AddUser("eve", b"hash"))
    accounts = [
        Account("root", b"old", Role.NONE, {}),
        Account("ann", b"hash", Role.NONE, {"Orders": Role.READ}),
        Account("bob", b"old", Role.WRITE, {}),
        Account("new", b"old", Role.READ, {}),
    ]
    users = apply_change(before, ReplaceUsers(accounts), by=1, index=50).users
    assert users["root"] == before.users["root"]
    assert {name: user.since for name, user in users.items()} == {
        "root": 10, "ann": 11, "bob": 50, "new": 50,
    }  # fmt: skip
    assert (users["ann"].tables, users["ann"].can_read_since("orders")) == ({"orders": 1}, 50)
    assert list(before.users) == ["root", "ann", "bob", "eve"]


def test_only_admin_can_replace_users() -> None:
    for start in (NO_USERS, after(ROOT, ANN)):
        with pytest.raises(InvalidAccessChange, match="only an admin"):
            after(ReplaceUsers([]), start=start, by=2)


def test_everything_is_allowed_without_users() -> None:
    assert NO_USERS.permissions(0) is None
    assert not NO_USERS.is_enabled


def test_anonymous_client_is_denied_once_users_exist() -> None:
    permissions = after(ROOT).permissions(0)
    assert permissions is not None
    assert permissions.denial_reason({(READS, "orders")}, KNOWN)


def test_admin_and_write_roles_are_unrestricted() -> None:
    state = after(ROOT, AddUser("writer", b"hash", Role.WRITE))
    assert state.permissions(1) is None
    assert state.permissions(2) is None


@pytest.mark.parametrize(
    "use", [(WRITES, "orders"), (CHANGES_SCHEMA, ""), (WRITES, "sqlite_sequence")]
)
def test_read_role_cannot_write(use: access.Use) -> None:
    permissions = after(ROOT, AddUser("ann", b"hash", Role.READ)).permissions(2)
    assert permissions is not None
    assert permissions.denial_reason({(READS, "secrets")}, KNOWN) is None
    assert "ann may not" in (permissions.denial_reason({use}, KNOWN) or "")


def test_grant_applies_to_one_table_case_insensitively() -> None:
    permissions = after(ROOT, ANN, Grant("ann", Role.WRITE, "Orders")).permissions(2)
    assert permissions is not None
    assert permissions.denial_reason({(READS, "orders"), (WRITES, "orders")}, KNOWN) is None
    assert permissions.denial_reason({(READS, "orders"), (READS, "secrets")}, KNOWN)


def test_read_grant_does_not_allow_writes() -> None:
    permissions = after(ROOT, ANN, Grant("ann", Role.READ, "orders")).permissions(2)
    assert permissions is not None
    assert permissions.denial_reason({(WRITES, "orders")}, KNOWN)


def test_shadow_tables_inherit_grant_of_virtual_table() -> None:
    permissions = after(ROOT, ANN, Grant("ann", Role.READ, "docs")).permissions(2)
    assert permissions is not None
    assert permissions.denial_reason({(READS, "docs_content")}, KNOWN) is None
    assert permissions.denial_reason({(WRITES, "docs_content")}, KNOWN)


def test_cte_names_and_catalog_need_no_grant() -> None:
    permissions = after(ROOT, ANN).permissions(2)
    assert permissions is not None
    assert permissions.denial_reason({(READS, "a_cte"), (READS, "sqlite_schema")}, KNOWN) is None
    assert permissions.denial_reason({(READS, "sqlite_stat4")}, KNOWN)
    assert permissions.denial_reason({(READS, "dbstat")}, KNOWN)


def test_only_ascii_letters_are_case_folded() -> None:
    assert access.fold_name("ÉTÉ\ud800") == "ÉtÉ\ud800"
    assert access.fold_name("TABLE") == "table"


def test_only_admin_can_change_users() -> None:
    state = after(ROOT, ANN)
    with pytest.raises(InvalidAccessChange, match="only an admin"):
        after(Grant("ann", Role.ADMIN), start=state, by=2)
    with pytest.raises(InvalidAccessChange, match="only an admin"):
        after(AddUser("eve", b"hash", Role.ADMIN), start=state, by=0)


def test_user_can_change_only_own_password() -> None:
    state = after(SetSecret("ann", b"new"), start=after(ROOT, ANN), by=2)
    assert state.users["ann"].secret == b"new"
    with pytest.raises(InvalidAccessChange):
        after(SetSecret("root", b"mine now"), start=state, by=2)


def test_password_change_records_its_index() -> None:
    state = apply_change(after(ROOT, ANN), SetSecret("ann", b"new"), by=1, index=50)
    assert state.users["ann"].since == 50


@pytest.mark.parametrize("change", [RemoveUser("root"), Revoke("root"), Grant("root", Role.WRITE)])
def test_cannot_remove_last_admin(change: Change) -> None:
    with pytest.raises(InvalidAccessChange, match="last admin"):
        after(change, start=after(ROOT, ANN))


def test_id_of_removed_user_is_not_reused_immediately() -> None:
    state = after(ROOT, ANN, RemoveUser("ann"), AddUser("bob", b"hash"))
    assert state.users["bob"].number == 3
    permissions = state.permissions(2)
    assert permissions is not None
    assert permissions.denial_reason({(READS, "orders")}, KNOWN)


def test_user_ids_wrap_around() -> None:
    state = after(ROOT)
    for index in range(4_200):
        state = after(AddUser(f"u{index}", b""), RemoveUser(f"u{index}"), start=state)
    assert max(user.number for user in state.users.values()) <= access.MAX_USER_NUMBER


@pytest.mark.parametrize("name", ["", "a b", "a:b", "é", "x" * 65, "..", "a\n"])
def test_rejects_invalid_user_name(name: str) -> None:
    with pytest.raises(InvalidAccessChange, match="name"):
        after(AddUser(name, b"hash", Role.ADMIN))


def test_repr_hides_password_hash() -> None:
    state = after(AddUser("root", b"s3cret", Role.ADMIN))
    assert "s3cret" not in repr(state)
    assert "s3cret" not in repr(state.users["root"])


def test_access_state_round_trips() -> None:
    state = after(ROOT, ANN, Grant("ann", Role.READ, "orders"))
    assert access.decode_access(encode(state)) == state


def test_reencryption_keeps_logins_and_never_undoes_password_change() -> None:
    access = apply_change(NO_USERS, AddUser("ann", b"old", Role.ADMIN), by=0, index=1)
    user = apply_change(access, Reencrypt("ann", b"old", b"new"), by=0, index=2).users["ann"]
    assert (user.secret, user.since) == (b"new", 1)
    access = apply_change(access, SetSecret("ann", b"changed"), by=1, index=2)
    assert apply_change(access, Reencrypt("ann", b"old", b"new"), by=0, index=3) == access
