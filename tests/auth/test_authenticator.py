"""Tests of authentication and authorization, with a fake clock and no network."""

import asyncio
import json
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from raftsql.auth import authenticator as auth
from raftsql.auth.authenticator import (
    Audit,
    Authenticator,
    AuthError,
    Caller,
    decode_verifier,
    hash_password,
    password_error,
)
from raftsql.auth.login_guards import CHALLENGE_SECONDS
from raftsql.auth.secret import new_secret
from raftsql.engine.writes.sessions import owner_of, user_nonce
from raftsql.net.calls import credentials_in
from raftsql.session.identity import StreamIdentity
from raftsql.sql.access import (
    Access,
    AddUser,
    Change,
    Grant,
    RemoveUser,
    Role,
    SetSecret,
    User,
    apply_change,
)
from raftsql.sql.request_checks import RejectedValue
from raftsql_common import frames, scram
from raftsql_common.stored_types import Settings, Work

LOCAL_PEER = "ipv4:127.0.0.1:5000"
PASSWORD = "a word of some length"


CREATED: list[AuthEnv] = []


@pytest.fixture(autouse=True)
def close_authenticators() -> Iterator[None]:
    """Close the audit logs and stop the threads that a test created."""
    yield
    while CREATED:
        authenticator = CREATED.pop().authenticator
        authenticator.audit.close()
        authenticator.close()


class AuthEnv:
    """An authenticator with a changeable set of users and a manually advanced clock."""

    def __init__(self, directory: Path, *, always_required: bool = False) -> None:
        self.access = Access()
        self.now = 1_000.0
        self.log = directory / "audit.log"
        self.authenticator = Authenticator(
            Audit(str(self.log)),
            always_required=always_required,
            clock=lambda: self.now,
            monotonic=lambda: self.now,
        )
        self.authenticator.attach(lambda: self.access)
        self._index = 0
        CREATED.append(self)

    def change(self, *changes: Change) -> AuthEnv:
        for change in changes:
            self._index += 1
            self.access = apply_change(self.access, change, by=1, index=self._index)
        return self

    def with_users(self) -> AuthEnv:
        """Add an admin `root` and a user `ann` without permissions. Both have the same password."""
        encrypt = partial(self.authenticator.secret.encrypt, auth.hash_password(PASSWORD))
        root = AddUser("root", encrypt("root"), Role.ADMIN)
        return self.change(root, AddUser("ann", encrypt("ann")))

    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.log.read_text().splitlines()]


@pytest.fixture
def env(tmp_path: Path) -> AuthEnv:
    return AuthEnv(tmp_path).with_users()


def token_of(env: AuthEnv, name: str) -> str:
    return env.authenticator.token_of(env.access.users[name])


async def status_of(
    env: AuthEnv, credentials: str, peer: str = LOCAL_PEER
) -> grpc.StatusCode | None:
    try:
        await env.authenticator.identify(credentials, peer)
    except AuthError as error:
        return error.status
    return None


async def test_allows_anonymous_clients_without_users(tmp_path: Path) -> None:
    env = AuthEnv(tmp_path)
    assert await env.authenticator.identify("", LOCAL_PEER) is None
    env.authenticator.check_role(None, Role.ADMIN)


async def test_always_required_rejects_clients_before_first_user(
    tmp_path: Path,
) -> None:
    env = AuthEnv(tmp_path, always_required=True)
    assert await status_of(env, "") is grpc.StatusCode.UNAUTHENTICATED
    with pytest.raises(AuthError):
        env.authenticator.check_role(None, Role.NONE)


async def test_empty_password_is_reported_as_missing(env: AuthEnv) -> None:
    with pytest.raises(AuthError, match="missing password"):
        await env.authenticator.identify("ann:", LOCAL_PEER)


async def test_password_and_token_identify_same_caller(env: AuthEnv) -> None:
    caller = await env.authenticator.identify(f"ann:{PASSWORD}", LOCAL_PEER)
    assert caller is not None
    user = env.authenticator.user_of(caller)
    assert user is not None
    assert await env.authenticator.identify(env.authenticator.token_of(user), LOCAL_PEER) == caller


@pytest.mark.parametrize("first", [True, False])
async def test_catches_up_before_rejecting_unknown_user(tmp_path: Path, first: bool) -> None:
    """Once a user's creation is acknowledged, the user can log in on any node, even a lagging
    one."""
    env = AuthEnv(tmp_path)
    if not first:
        env.with_users()

    async def catch_up() -> None:
        secret = env.authenticator.secret.encrypt(auth.hash_password(PASSWORD), "new")
        env.change(AddUser("new", secret, Role.ADMIN))

    env.authenticator.attach(lambda: env.access, catch_up)
    caller = await env.authenticator.identify(f"new:{PASSWORD}", LOCAL_PEER)
    assert caller is not None
    assert caller.name == "new"


@pytest.mark.parametrize(
    "credentials",
    [f"ann:{PASSWORD} ", "ann:", "ann", ":", f"eve:{PASSWORD}", f":{PASSWORD}", "rt1.x", "rt1.a.b"],
)
async def test_rejects_invalid_credentials(env: AuthEnv, credentials: str) -> None:
    assert await status_of(env, credentials) is grpc.StatusCode.UNAUTHENTICATED


async def test_token_expires(env: AuthEnv) -> None:
    token = token_of(env, "ann")
    assert await status_of(env, token) is None
    env.now += auth.TOKEN_SECONDS
    assert await status_of(env, token) is grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize("change", [SetSecret("ann", b"other"), RemoveUser("ann")])
async def test_password_change_or_removal_invalidates_token_and_caller(
    env: AuthEnv, change: Change
) -> None:
    caller = await env.authenticator.identify(f"ann:{PASSWORD}", LOCAL_PEER)
    token = token_of(env, "ann")
    env.change(change)
    assert await status_of(env, token) is grpc.StatusCode.UNAUTHENTICATED
    with pytest.raises(AuthError):
        env.authenticator.user_of(caller)


async def test_rejects_foreign_token_and_node_proofs(env: AuthEnv) -> None:
    other = Authenticator(Audit(), clock=lambda: env.now)
    token = other.token_of(env.access.users["ann"])
    other.close()
    assert await status_of(env, token) is grpc.StatusCode.UNAUTHENTICATED
    assert await status_of(env, new_secret().proof) is grpc.StatusCode.UNAUTHENTICATED
    assert await status_of(env, env.authenticator.secret.proof) is grpc.StatusCode.UNAUTHENTICATED


def test_secret_is_wrong_only_if_it_decrypts_no_password(env: AuthEnv, tmp_path: Path) -> None:
    assert not AuthEnv(tmp_path).authenticator.has_wrong_secret
    for name, is_wrong in (("root", False), ("ann", True)):
        env.change(SetSecret(name, new_secret().encrypt(b"verifier", name)))
        assert env.authenticator.has_wrong_secret == is_wrong


async def test_rejects_token_of_another_cluster_with_the_same_secret(env: AuthEnv) -> None:
    token = token_of(env, "ann")
    env.authenticator.cluster += 1
    assert await status_of(env, token) is grpc.StatusCode.UNAUTHENTICATED
    assert await status_of(env, token_of(env, "ann")) is None


async def test_token_renewal_stops_at_max_login_time(env: AuthEnv) -> None:
    """The maximum login time limits how long a stolen token is useful."""
    credentials, end = token_of(env, "ann"), env.now + auth.MAX_LOGIN_SECONDS
    while await status_of(env, credentials) is None:
        caller = await env.authenticator.identify(credentials, LOCAL_PEER)
        assert caller is not None
        credentials = env.authenticator.token_of(env.access.users["ann"], caller.login_ms)
        env.now += auth.TOKEN_SECONDS - 1
    assert end <= env.now <= end + auth.TOKEN_SECONDS


async def test_rejects_deeply_nested_token(env: AuthEnv) -> None:
    """A deeply nested token fails with UNAUTHENTICATED instead of an internal error."""
    nested = b"\x95\x01\x01\xa0\x00" + b"\x91" * 5_000
    credentials = f"{auth.PREFIX}{urlsafe_b64encode(nested).decode().rstrip('=')}.AAAA"
    assert await status_of(env, credentials) is grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize("position", [5, 12, -3])
async def test_rejects_modified_token(env: AuthEnv, position: int) -> None:
    token = list(token_of(env, "ann"))
    token[position] = "A" if token[position] != "A" else "B"
    assert await status_of(env, "".join(token)) is grpc.StatusCode.UNAUTHENTICATED


async def test_failed_logins_back_off_per_address(env: AuthEnv) -> None:
    waits = []
    for _ in range(12):
        while await status_of(env, "ann:guess") is grpc.StatusCode.RESOURCE_EXHAUSTED:
            env.now += 1
        start = env.now
        while await status_of(env, f"ann:{PASSWORD}x") is grpc.StatusCode.RESOURCE_EXHAUSTED:
            env.now += 1
        waits.append(env.now - start)
    assert waits[0] == 0
    assert sorted(waits) == waits
    assert waits[-1] >= 30
    assert await status_of(env, f"ann:{PASSWORD}", "ipv4:10.0.0.9:1") is None


@pytest.mark.parametrize(
    ("guessing", "same", "other"),
    [
        ("ipv6:[2001:db8::{}]:1", "ipv6:[2001:db8::f:f:f:f]:1", "ipv6:[2001:db8:0:1::1]:1"),
        ("ipv6:[fe80::{}%eth0]:1", "ipv6:[fe80::f]:1", "ipv6:[::1]:1"),
        ("ipv6:[::ffff:10.0.0.1]:{}", "ipv4:10.0.0.1:1", "ipv6:[::ffff:10.0.0.2]:1"),
    ],
)
async def test_failed_logins_back_off_per_ipv6_subnet(
    env: AuthEnv, guessing: str, same: str, other: str
) -> None:
    for number in range(1, 6):
        challenge = await env.authenticator.challenge("ann", guessing.format(number))
        with pytest.raises(AuthError, match=auth.WRONG):
            env.authenticator.prove("ann", challenge.nonce, b"", bytes(32), guessing.format(number))
    assert await status_of(env, f"ann:{PASSWORD}", same) is grpc.StatusCode.RESOURCE_EXHAUSTED
    await env.authenticator.challenge("ann", other)


async def test_cached_password_cannot_be_guessed_during_a_delay(env: AuthEnv) -> None:
    assert await status_of(env, f"ann:{PASSWORD}", "ipv4:10.0.0.9:1") is None
    while await status_of(env, "ann:guess") is grpc.StatusCode.UNAUTHENTICATED:
        pass
    assert await status_of(env, f"ann:{PASSWORD}") is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_successful_login_resets_failure_count(env: AuthEnv) -> None:
    for _ in range(3):
        for _ in range(4):
            assert await status_of(env, "ann:guess") is grpc.StatusCode.UNAUTHENTICATED
        assert await status_of(env, f"ann:{PASSWORD}") is None


async def test_admin_check_requires_admin_role(env: AuthEnv) -> None:
    root = await env.authenticator.identify(f"root:{PASSWORD}", LOCAL_PEER)
    ann = await env.authenticator.identify(f"ann:{PASSWORD}", LOCAL_PEER)
    env.authenticator.check_role(root, Role.ADMIN)
    with pytest.raises(AuthError) as error:
        env.authenticator.check_role(ann, Role.ADMIN)
    assert error.value.status is grpc.StatusCode.PERMISSION_DENIED
    env.change(Grant("ann", Role.ADMIN))
    env.authenticator.check_role(ann, Role.ADMIN)


async def test_audits_logins_without_passwords(env: AuthEnv) -> None:
    await status_of(env, f"ann:{PASSWORD}")
    await status_of(env, "ann:guess")
    assert [(e["user"], e["outcome"].partition(":")[0]) for e in env.lines()] == [
        ("ann", "done"),
        ("ann", "rejected"),
    ]
    assert PASSWORD not in env.log.read_text()
    assert "guess" not in env.log.read_text()


def test_reopens_audit_log_after_rotation(tmp_path: Path) -> None:
    path = tmp_path / "logs" / "audit.log"
    audit = Audit(str(path))
    audit.record("login", user="a\nb", peer=LOCAL_PEER)
    moved = path.rename(tmp_path / "old.log")
    audit.record("login", user="b", peer=LOCAL_PEER)
    audit.reopen(str(path))
    audit.record("login", user="c", peer=LOCAL_PEER)
    audit.close()
    assert [json.loads(line)["user"] for line in moved.read_text().splitlines()] == ["a\nb", "b"]
    assert [json.loads(line)["user"] for line in path.read_text().splitlines()] == ["c"]
    assert path.stat().st_mode & 0o077 == 0


class FakeDatabase:
    """The part of `Database` that `StreamIdentity` uses to check the owner of a session."""

    class group:
        leads = True

    class state:
        includes_earlier_terms = True

        @staticmethod
        def session_owner(session: int) -> int | None:
            return {1: 0, 2: 1, 3: 2}.get(session)

        @staticmethod
        def is_future_session(session: int) -> bool:
            return False


def run(**fields: Any) -> frames.Run:
    return frames.Run(1, Work.EXECUTE, b"", **fields)


async def test_session_is_private_to_its_user(env: AuthEnv) -> None:
    caller = await env.authenticator.identify(f"ann:{PASSWORD}", LOCAL_PEER)
    identity = StreamIdentity(env.authenticator, FakeDatabase, caller)  # type: ignore[arg-type]
    identity.check()
    may_use = [identity.may_use_session(run(session=session)) for session in (3, 99, 1, 2)]
    assert may_use == [True, False, False, False]  # Only a writer may look up an unknown session.
    root = await env.authenticator.identify(f"root:{PASSWORD}", LOCAL_PEER)
    identity = StreamIdentity(env.authenticator, FakeDatabase, root)  # type: ignore[arg-type]
    identity.check()
    assert [identity.may_use_session(run(session=session)) for session in (3, 99)] == [False, True]


async def test_client_cannot_claim_another_user(env: AuthEnv) -> None:
    caller = await env.authenticator.identify(f"ann:{PASSWORD}", LOCAL_PEER)
    identity = StreamIdentity(env.authenticator, FakeDatabase, caller)  # type: ignore[arg-type]
    identity.check()
    assert identity.user(run(user=1)) == env.access.users["ann"].number
    forwarded = identity.for_leader(run(user=1))
    assert isinstance(forwarded, frames.Run)
    assert forwarded.user == env.access.users["ann"].number


def test_node_can_forward_only_for_existing_users(env: AuthEnv) -> None:
    caller = Caller("a node", is_node=True)
    identity = StreamIdentity(env.authenticator, FakeDatabase, caller)  # type: ignore[arg-type]
    identity.check()
    assert identity.user(run(user=2)) == 2
    assert int(identity.with_user(Settings.FOREIGN_KEYS, run(user=2))) == 0x20001
    for unknown_user in (0, 77):
        with pytest.raises(RejectedValue):
            identity.user(run(user=unknown_user))


def test_first_user_invalidates_anonymous_stream(tmp_path: Path) -> None:
    env = AuthEnv(tmp_path)
    identity = StreamIdentity(env.authenticator, FakeDatabase, None)  # type: ignore[arg-type]
    identity.check()
    assert identity.user(run()) == 0
    env.with_users()
    with pytest.raises(AuthError):
        identity.check()


def test_session_nonce_is_scoped_to_user() -> None:
    assert owner_of(b"whatever") == 0
    assert owner_of(user_nonce(b"whatever", 4_095)) == 4_095
    assert user_nonce(b"n", 1) != user_nonce(b"n", 2) != user_nonce(b"n", 0)


def test_reopens_audit_log_after_disk_full(tmp_path: Path) -> None:
    audit = Audit()
    audit._file = open("/dev/full", "a")  # noqa: SIM115
    audit.record("login", user="a", peer=LOCAL_PEER)
    audit.reopen(str(tmp_path / "audit.log"))
    audit.record("login", user="b", peer=LOCAL_PEER)
    audit.close()
    assert json.loads((tmp_path / "audit.log").read_text())["user"] == "b"


@pytest.mark.parametrize("credentials", ["Basic ann:w\u00f6rd", "Basic =", "Basic /w=="])
def test_invalid_basic_credentials_match_no_user(credentials: str) -> None:
    """Any client can send malformed credentials, so they must not cause an internal error."""
    context: Any = SimpleNamespace(invocation_metadata=lambda: (("authorization", credentials),))
    assert credentials_in(context) == ":"


def test_password_hash_is_salted_and_matches_only_its_password() -> None:
    one, two = hash_password("a word of some length"), hash_password("a word of some length")
    assert one != two
    assert decode_verifier(one).matches("a word of some length")
    assert not decode_verifier(one).matches("A word of some length")
    assert b"some length" not in one


def test_verifies_hash_with_older_cost(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(scram, "COST", 4)
        old = decode_verifier(hash_password("old word"))
    assert old.cost == 4
    assert old.matches("old word")
    assert not old.matches("new word")


async def prove(env: AuthEnv, user: str, password: str, **apply_change: bytes) -> User:
    """Log in as the driver does."""
    challenge = await env.authenticator.challenge(user, LOCAL_PEER)
    nonces = {"client": b"nonce", "server": challenge.nonce} | apply_change
    message = scram.auth_message(user, b"nonce", challenge.nonce)
    proof, expected = scram.prove(
        password, challenge.salt, challenge.cost, challenge.block, message
    )
    result, signature = env.authenticator.prove(
        user, nonces["server"], nonces["client"], proof, LOCAL_PEER
    )
    assert signature == expected
    return result


async def test_scram_login_accepts_only_valid_proof(env: AuthEnv) -> None:
    assert (await prove(env, "ann", PASSWORD)).name == "ann"
    for user, password in (("ann", "guess at it"), ("stranger", PASSWORD)):
        with pytest.raises(AuthError, match="invalid user name or password"):
            await prove(env, user, password)
    with pytest.raises(AuthError, match="invalid user name or password"):
        await prove(env, "ann", PASSWORD, client=b"another")
    with pytest.raises(AuthError, match="challenge"):
        await prove(env, "ann", PASSWORD, server=b"made up")


async def test_challenge_does_not_reveal_which_users_exist(env: AuthEnv) -> None:
    """An unknown user name gets its own stable salt, so its challenge looks like that of a real
    user.
    """
    ann, eve, again = [
        await env.authenticator.challenge(u, LOCAL_PEER) for u in ("ann", "eve", "eve")
    ]
    assert (len(ann.salt), ann.cost, ann.block) == (len(eve.salt), eve.cost, eve.block)
    assert eve.salt == again.salt != ann.salt


async def test_nodes_agree_on_the_salt_of_an_unknown_user(env: AuthEnv, tmp_path: Path) -> None:
    peer, foreign = AuthEnv(tmp_path), AuthEnv(tmp_path)
    peer.authenticator.secret = env.authenticator.secret
    salts = [
        (await w.authenticator.challenge("eve", LOCAL_PEER)).salt for w in (env, peer, foreign)
    ]
    assert salts[0] == salts[1] != salts[2]


async def test_rejects_verifier_copied_from_another_user(env: AuthEnv) -> None:
    env.change(SetSecret("root", env.access.users["ann"].secret))
    assert await status_of(env, f"root:{PASSWORD}") is not None


async def test_rejects_replayed_proof(env: AuthEnv) -> None:
    challenge = await env.authenticator.challenge("ann", LOCAL_PEER)
    message = scram.auth_message("ann", b"nonce", challenge.nonce)
    proof, _ = scram.prove(PASSWORD, challenge.salt, challenge.cost, challenge.block, message)
    env.authenticator.prove("ann", challenge.nonce, b"nonce", proof, LOCAL_PEER)
    for peer in (LOCAL_PEER, "ipv4:10.0.0.9:1"):
        with pytest.raises(AuthError) as replayed:
            env.authenticator.prove("ann", challenge.nonce, b"nonce", proof, peer)
        assert replayed.value.status is grpc.StatusCode.UNAUTHENTICATED


def guess(env: AuthEnv, name: str, nonce: bytes) -> grpc.StatusCode:
    with pytest.raises(AuthError) as rejected:
        env.authenticator.prove(name, nonce, b"nonce", bytes(32), LOCAL_PEER)
    return rejected.value.status


@pytest.mark.slow
async def test_junk_names_neither_erase_delays_nor_delay_other_users(env: AuthEnv) -> None:
    """Failed logins are delayed equally for unknown and existing user names.

    Different delays would reveal which users exist.
    """
    nonce = (await env.authenticator.challenge("x", LOCAL_PEER)).nonce
    for name in ("root", "eve") * 5:
        assert guess(env, name, nonce) is grpc.StatusCode.UNAUTHENTICATED
    for number in range(10_001):
        guess(env, f"junk{number}", nonce)
    assert guess(env, "root", nonce) is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert guess(env, "eve", nonce) is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert (await prove(env, "ann", PASSWORD)).name == "ann"


async def test_delay_survives_a_thousand_failures(env: AuthEnv) -> None:
    for _ in range(1_100):
        env.now += 61
        nonce = (await env.authenticator.challenge("root", LOCAL_PEER)).nonce
        assert guess(env, "root", nonce) is grpc.StatusCode.UNAUTHENTICATED
    assert guess(env, "root", nonce) is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_challenge_expires(env: AuthEnv) -> None:
    challenge = await env.authenticator.challenge("ann", LOCAL_PEER)
    env.now += CHALLENGE_SECONDS + 1
    with pytest.raises(AuthError, match="expired"):
        env.authenticator.prove("ann", challenge.nonce, b"", b"", LOCAL_PEER)


@pytest.mark.parametrize(("cost", "block"), [(1, 8), (15, 1)])
def test_client_rejects_challenge_with_weak_cost(
    cost: int, block: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scram, "MIN_BLOCK", 8)  # The tests run with a lower value.
    with pytest.raises(ValueError, match="would reveal the password"):
        scram.prove(PASSWORD, b"salt", cost, block, b"message")


async def test_one_address_cannot_fill_password_queue(env: AuthEnv) -> None:
    """A node verifies plain-text passwords in a single thread, so one client could delay all other
    logins.
    """
    other = "ipv4:10.0.0.9:1"
    guesses = [
        asyncio.create_task(status_of(env, f"name{n}:{PASSWORD}"))
        for n in range(auth.MAX_PASSWORD_CHECKS * 2)
    ]
    await asyncio.sleep(0)
    assert await status_of(env, f"ann:{PASSWORD}", other) is None
    result = await asyncio.gather(*guesses)
    assert result.count(grpc.StatusCode.RESOURCE_EXHAUSTED) >= auth.MAX_PASSWORD_CHECKS


@pytest.mark.parametrize("password", ["", "short", "x" * 1_025, "é" * 600])
def test_rejects_password_of_invalid_length(password: str) -> None:
    assert password_error(password) is not None


def test_password_may_contain_any_character() -> None:
    password = "pässwörd: \N{PILE OF POO} \x00"
    assert password_error(password) is None
    assert decode_verifier(hash_password(password)).matches(password)
