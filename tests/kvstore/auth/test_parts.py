"""Permissions, tokens, passwords and the stored state, without a server."""

import asyncio
import threading
from base64 import b64encode
from contextlib import closing
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.auth import commands, passwords, tokens
from kvstore.auth.permissions import ROOT_PERMISSIONS, KeySet, Permissions
from kvstore.auth.state import Auth
from kvstore.errors import ApiError
from kvstore.mvcc.keys import FORMAT_WITH_AUTH, Span
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest
from kvstore.server import ApiContext, ApiSettings
from kvstore.server.requests.access_rules import put_rule, range_rule
from kvstore.store import Store
from raft import Command
from tests.kvstore.snapshots.backups import restored, taken
from tests.kvstore.transfer import install
from tests.support.kvstore.auth import DISABLE, ENABLE, HASH, PASSWORD, READ, USERS, grant, new_password, user
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalReplica, command_of

BOUNDS = [b"a", b"a\x00", b"a\x00\x00", b"b", b"c"]
KEYS = [*BOUNDS, b"\x01", b"a\x00\x00\x00", b"b\x00", b"c\x00"]
"""Includes a key between any two bounds that have one."""
SPANS = [span for span in map(Span._make, product(BOUNDS, [*BOUNDS, b"", None])) if not span.is_empty]

KEY = b"a secret key"


def keys_in(*spans: Span) -> set[bytes]:
    return {
        key
        for key, span in product(KEYS, spans)
        if (key == span.key if span.end is None else span.key <= key and (not span.end or key < span.end))
    }


@given(st.lists(st.sampled_from(SPANS), max_size=4))
def test_a_range_is_covered_if_each_of_its_keys_is(granted: list[Span]) -> None:
    allowed = KeySet.of(granted)
    for span in SPANS:
        assert allowed.covers(span) == (keys_in(span) <= keys_in(*granted)), span


def test_a_range_without_another() -> None:
    for span, other in product(SPANS, [each for each in SPANS if each.end]):
        assert span.overlaps(other) == bool(keys_in(span) & keys_in(other))
        assert keys_in(*span.without(other)) == keys_in(span) - keys_in(other)


def after(*changes: AuthCommand, record: bytes | None = None) -> Auth:
    for command in changes:
        record = commands.apply(record, command)
    return Auth(record)


ENABLED = after(*USERS, ENABLE, AuthCommand(token_key=KEY))


def is_valid(member: tokens.Tokens, token: str, auth: Auth = ENABLED, **options: bool) -> bool:
    try:
        return member.user_of(token, auth, **options) == "ada"
    except ApiError as error:
        assert error.message == "etcdserver: invalid auth token"
        return False


def test_a_token_lives_while_it_is_used() -> None:
    now_s = [1000.0]
    used, other, late = (tokens.Tokens(300, lambda: now_s[0]) for _ in range(3))
    token = used.issue(KEY, ENABLED.users["ada"])
    now_s[0] += 299
    assert is_valid(used, token) and is_valid(other, token)
    now_s[0] += 299
    assert is_valid(used, token, after(grant("ada", READ, b"x"), record=ENABLED.record))
    assert not is_valid(late, token)
    now_s[0] += 299
    assert is_valid(used, token) and is_valid(other, token, may_have_expired=True)
    assert not is_valid(other, token)


@pytest.mark.parametrize(
    "changes",
    [
        [new_password("ada")],
        [AuthCommand(user_delete={"name": "ada"})],
        [AuthCommand(user_delete={"name": "ada"}), user("ada")[0]],
        [DISABLE, ENABLE],
        [DISABLE, ENABLE, AuthCommand(token_key=b"another")],
    ],
)
def test_what_invalidates_a_token(changes: list[AuthCommand]) -> None:
    member = tokens.Tokens(300)
    token = member.issue(KEY, ENABLED.users["ada"])
    assert is_valid(member, token)
    assert not is_valid(member, token, after(*changes, record=ENABLED.record), may_have_expired=True)


def test_a_changed_token_is_invalid() -> None:
    member = tokens.Tokens(300)
    name, issued, signature = member.issue(KEY, ENABLED.users["ada"]).split(".")
    for token in (
        f"{b'root'.hex()}.{issued}.{signature}",
        f"{name}.{int(issued) + 1}.{signature}",
        f"ff.{issued}.{signature}",
        f"{name}.{'9' * 5000}.{signature}",
        "\N{SNOWMAN}",
    ):
        with pytest.raises(ApiError, match="invalid auth token"):
            member.user_of(token, ENABLED)
    assert not is_valid(member, member.issue(b"", ENABLED.users["ada"]), after(*USERS, ENABLE))


def test_only_so_many_tokens_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "TRACKED_TOKENS_MAX", 2)
    now_s, issued = [0.0], []
    member = tokens.Tokens(300, lambda: now_s[0])
    for now_s[0] in (1.0, 2.0, 3.0):
        issued.append(member.issue(KEY, ENABLED.users["ada"]))
    now_s[0] = 200
    assert all(is_valid(member, token) for token in issued)
    now_s[0] = 400
    assert [is_valid(member, token) for token in issued] == [False, True, True]


async def test_passwords_are_verified_off_the_loop_and_only_so_many_wait(monkeypatch) -> None:
    monkeypatch.setattr(passwords, "WAITING_MAX", 2)
    loop_has_run, check = threading.Event(), passwords.bcrypt.checkpw
    monkeypatch.setattr(passwords.bcrypt, "checkpw", lambda *given: loop_has_run.wait(30) and check(*given))
    verifier = passwords.Passwords()
    waiting = [asyncio.create_task(verifier.verify(each, HASH)) for each in (PASSWORD, "wrong")]
    await asyncio.sleep(0)
    with pytest.raises(ApiError, match="too many requests"):
        await verifier.verify(PASSWORD, HASH)
    loop_has_run.set()
    assert await asyncio.gather(*waiting) == [True, False]


async def test_more_new_passwords_may_wait_than_logins(monkeypatch) -> None:
    monkeypatch.setattr(passwords.bcrypt, "hashpw", lambda *_: HASH)
    hasher = passwords.Passwords()
    assert await asyncio.gather(*(hasher.hash(PASSWORD) for _ in range(300))) == [HASH] * 300


async def test_unusual_passwords() -> None:
    verifier = passwords.Passwords()
    for password in ("a\0b", "\N{SNOWMAN}" * 24):
        hashed = await verifier.hash(password)
        assert await verifier.verify(password, hashed) and not await verifier.verify(password + "x", hashed)
    assert not await verifier.verify(PASSWORD, b"")
    of_nothing = await verifier.hash("")
    assert not any([await verifier.verify("\0" * length, of_nothing) for length in range(3)])
    with pytest.raises(ApiError, match="longer than 72 bytes"):
        await verifier.hash("x" * 73)


def test_only_a_usable_hash_is_taken_from_a_client() -> None:
    assert passwords.decode_hash(b64encode(HASH).decode()) == HASH
    for text in (HASH.decode(), "\N{SNOWMAN}", b64encode(HASH.replace(b"$04$", b"$31$")).decode()):
        with pytest.raises(ApiError, match="must be a bcrypt hash"):
            passwords.decode_hash(text)


def test_a_full_record_can_still_be_changed_and_emptied(monkeypatch: pytest.MonkeyPatch) -> None:
    full = after(*USERS).record
    monkeypatch.setattr(commands, "RECORD_BYTES_MAX", len(full))
    with pytest.raises(ApiError, match="would exceed"):
        after(*user("eve"), record=full)
    with pytest.raises(ApiError, match="longer than 512 bytes"):
        after(*user("e" * 513))
    changed = after(ENABLE, AuthCommand(token_key=KEY), AuthCommand(role_delete={"role": "all"}), record=full)
    assert changed.token_key == KEY and not changed.users["all"].roles


def test_applying_yields_after_each_change_of_users(tmp_path) -> None:
    with closing(Store(str(tmp_path))) as store:
        group = [Command(index, 1, command_of(each)) for index, each in enumerate(USERS, 1)]
        assert len(list(store.apply_sliced(group, len(group)))) == len(group)


def test_users_survive_a_restart_a_snapshot_and_a_backup(tmp_path) -> None:
    async def send() -> None:
        install(receiver, store)

    with closing(Store(str(tmp_path / "store"))) as store:
        empty_hash = asyncio.run(store.hash_all())
        fill(store, *USERS, ENABLE, AuthCommand(token_key=KEY))
        assert asyncio.run(store.hash_all()) != empty_hash
    with (
        closing(Store(str(tmp_path / "store"))) as store,
        closing(Store(str(tmp_path / "other"))) as receiver,
    ):
        asyncio.run(send())
        assert store.auth.record == receiver.auth.record == ENABLED.record
        backup = asyncio.run(taken(store))
    assert KEY not in backup and int.from_bytes(backup[12:16]) == FORMAT_WITH_AUTH
    with closing(Store(str(tmp_path / "new"), base=restored(backup, tmp_path / "new"))) as new:
        assert new.auth.record == after(*USERS, ENABLE).record


def test_the_fast_path_allows_what_the_rules_allow(store: Store) -> None:
    access = ApiContext(store, LocalReplica(store), ApiSettings(reserved_prefix=b"b")).access
    granted = [
        Permissions(**{kind: KeySet.of([span])}) for kind in ("readable", "writable") for span in SPANS
    ]
    for permissions, key in product([ROOT_PERMISSIONS, *granted], KEYS):
        for required in range_rule(RangeRequest(key=key)), put_rule(PutRequest(key=key)):
            expected = access.allows(permissions, required)
            assert access.allows_key(permissions, key, is_write=required.is_write) == expected
