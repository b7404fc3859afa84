"""history, undo, put --ttl, and what del says about a range."""

import asyncio
import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.client import Delete, Put, SyncClient, Txn
from kvstore.key_ranges import RESERVED_PREFIX
from kvstore.mvcc import deletes
from kvstore.server import ApiSettings
from raft import PolicyUnmet
from tests.cli.helpers import assert_one_line, ok, quorumlog
from tests.support.cluster.cluster import LocalCluster
from tests.support.kvstore.replicas import LocalServer
from tests.support.users import APP, APP_PASSWORD, require_login


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LocalServer]:
    """A store with the keys a, b and c, at revision 4."""
    server = LocalServer(str(tmp_path), ApiSettings(reserved_prefix=RESERVED_PREFIX))
    with SyncClient(f"127.0.0.1:{server.port}", timeout_s=60) as client:
        for key in "abc":
            client.put(key, key.upper())
    yield server
    server.stop()


@pytest.fixture
def store(server: LocalServer) -> str:
    return f"127.0.0.1:{server.port}"


def fail_the_ack_policy(server: LocalServer) -> None:
    server.replica.meets_policy_late = True
    server.replica.ack_outcome = PolicyUnmet(None, 0, acked=0, needed=1)


@pytest.mark.parametrize(
    ("arguments", "count", "words"),
    [
        (("a", "c", "--range"), 2, "2 keys in the range from 'a' up to but excluding 'c'"),
        (("a", "--prefix"), 1, "1 key in the range with the prefix 'a'"),
        (("62", "--from-key", "--hex"), 2, "2 keys in the range from '62' on"),
        (("", "--prefix", "--all"), 3, "3 keys in the range of all keys"),
    ],
)
def test_a_range_delete_says_what_it_did(store: str, arguments: tuple, count: int, words: str) -> None:
    planned = quorumlog("del", *arguments, "--dry-run", "--prev-kv", endpoints=store)
    assert planned.stderr.endswith(f"dry run: would delete {words}\n")
    done = quorumlog("del", *arguments, "--prev-kv", endpoints=store)
    assert (done.status, done.text) == (planned.status, planned.text) and done.text.startswith(f"{count}\n")
    assert done.stderr.endswith(f"deleted {words}; to undo: quorumlog undo 5 --endpoints={store}\n")


def test_the_suggested_command_undoes_it_in_the_same_cluster(store: str) -> None:
    done = quorumlog("del", "a", "c", "--range", "--endpoints", store, "--user", "a $(b):s3cret")
    _, *command = shlex.split(done.stderr.partition("to undo: ")[2])
    assert command == ["undo", "5", f"--endpoints={store}", "--user=a $(b)"]
    assert ok(quorumlog(*command, "--password", "s3cret")) == "restored 2 keys (revision 6)\n"


def test_no_undo_is_suggested_if_nothing_was_deleted(store: str) -> None:
    said = quorumlog("del", "x\x1b", "--prefix", endpoints=store).stderr
    assert said == "quorumlog del: deleted 0 keys in the range with the prefix 'x\\x1b'\n"


def test_a_dry_run_counts_the_coordinators_records_only_if_they_would_be_deleted(
    store: str, etcd: str
) -> None:
    record = RESERVED_PREFIX.decode() + "dry-run"
    for endpoint, options, count in ((store, (), 0), (store, ("--repair",), 1), (etcd, (), 1)):
        with SyncClient(endpoint, timeout_s=60) as client:
            client.put(record, repair=True)
            arguments = ("quorumlog/tx/dry", "quorumlog/u", "--range", "--dry-run", *options)
            later = client.range(record + "\0", "quorumlog/u").count  # of other tests
            assert quorumlog("del", *arguments, endpoints=endpoint).text == f"{count + later}\n"
            client.delete(record, repair=True)


def test_history_in_each_format(store: str) -> None:
    ok(quorumlog("del", "a", endpoints=store))
    table = ok(quorumlog("history", "a", endpoints=store))
    assert table == "REVISION  CHANGE  KEY  VALUE\n2         PUT     a    A\n5         DELETE  a\n"
    assert ok(quorumlog("history", "a", "-o", "simple", endpoints=store)) == "2 PUT\na\nA\n5 DELETE\na\n\n"
    ok(quorumlog("compact", "3", endpoints=store))
    compacted = quorumlog("history", "a", "--prefix", "-o", "json", endpoints=store)
    assert_one_line(compacted, 0, "changes up to revision 3 are compacted")
    events = [(each["type"], each["kv"]["mod_revision"]) for each in map(json.loads, compacted.text.split())]
    assert events == [("COMPACTED", 3), ("PUT", 2), ("DELETE", 5)]


def test_undo_lists_the_keys_that_have_changed(store: str) -> None:
    with SyncClient(store, timeout_s=60) as client:
        client.delete("a", "c")
        client.put("b", "later")
    refused = quorumlog("undo", "5", endpoints=store)
    assert_one_line(refused, 1, "1 key has changed since revision 5", "nothing was undone", "--skip-changed")
    assert refused.text == "changed since: b\n"
    assert ok(quorumlog("undo", "5", "--skip-changed", "--dry-run", endpoints=store)) == (
        "restore: a\nchanged since: b\ndry run: would restore 1 key, skipped 1 key changed since\n"
    )
    done = json.loads(ok(quorumlog("undo", "5", "--skip-changed", "-o", "json", endpoints=store)))
    assert (done["revision"], done["restored"]) == (7, {"count": 1, "kvs": [{"key": "YQ=="}]})


def test_put_with_a_ttl(store: str) -> None:
    assert ok(quorumlog("put", "k", "v", "--ttl", "1h", endpoints=store)) == "OK\n"
    with SyncClient(store, timeout_s=60) as client:
        assert client.lease_status(client.get("k").lease).ttl_s == 3600


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("put", "k", "v", "--ttl", "0"), "at least 1 s"),
        (("put", "k", "v", "--ttl", "5", "--lease", "1"), "cannot be used with --lease"),
        (("put", "k", "v", "--ttl", "5", "--ack", "leader"), "only KEY and VALUE"),
        (("undo", "0"), "at least 1"),
        (("undo", "3", "--prefix"), "a revision and a prefix"),
        (("undo", "--to", "3", "a", "b"), "too many arguments"),
        (("undo",), "pass REVISION"),
        (("undo", "--to", "3"), "either KEY or --prefix"),
        (("undo", "--to", "3", "a", "--prefix", "b"), "either KEY or --prefix"),
    ],
)
def test_bad_arguments(arguments: tuple, text: str) -> None:
    assert_one_line(quorumlog(*arguments), 2, text)


def test_undo_to_a_revision(store: str) -> None:
    with SyncClient(store, timeout_s=60) as client:
        client.put("a", "wrong")
        client.txn(Txn().then(Delete("a", "c"), Put("ca")))
    assert ok(quorumlog("undo", "--to", "4", "--prefix", "", "--dry-run", endpoints=store)) == (
        "restore: a\nrestore: b\ndelete: ca\ndry run: would restore 2 keys, would delete 1 key\n"
    )
    assert ok(quorumlog("undo", "--to", "4", "a", endpoints=store)) == "restored 1 key (revision 7)\n"
    assert ok(quorumlog("undo", "--to", "1", "--prefix", "c", endpoints=store)).startswith("deleted 2 keys")
    assert ok(quorumlog("get", "", "--prefix", endpoints=store)) == "a\nA\n"


def test_undo_to_lists_the_locks_that_it_leaves(store: str) -> None:
    with SyncClient(store, timeout_s=60) as client, client.lock("a", ttl_s=600) as lock:
        client.put("a", "wrong")
        assert ok(quorumlog("undo", "--to", "4", "a", "--prefix", endpoints=store)) == (
            f"lock or registration: {lock.key.decode()}\n"
            "restored 1 key, skipped 1 key of locks or registrations (revision 7)\n"
        )


def test_undo_to_warns_of_the_keys_that_it_takes_off_a_lease(store: str) -> None:
    with SyncClient(store, timeout_s=60) as client:
        lease = client.lease_grant(600)
        client.put("a", "node 1", lease=lease)
        client.put("a/leader", "node 1", lease=lease)
        client.put("a/plain", "")
    for options, verb in [(["--dry-run"], "would take"), ([], "took")]:
        done = quorumlog("undo", "--to", "4", "a", "--prefix", *options, endpoints=store)
        assert done.status == 0 and f"warning: {verb} 2 keys off a running lease" in done.stderr
        assert done.stderr.endswith(": a, a/leader\n")


@pytest.mark.parametrize("words", ["4 c --prefix", "--prefix c 4", "c --prefix --to 3"])
def test_the_prefix_may_precede_or_follow_its_flag(store: str, words: str) -> None:
    assert ok(quorumlog("undo", *words.split(), endpoints=store)) == "deleted 1 key (revision 5)\n"


def test_undo_of_a_move_keeps_the_only_copy(store: str) -> None:
    with SyncClient(store, timeout_s=60) as client:
        client.put("draft", "text", lease=(lease := client.lease_grant(3600)))
        client.txn(Txn().then(Delete("draft"), Put("post", "text")))
        client.lease_revoke(lease)
        refused = quorumlog("undo", "6", endpoints=store)
        assert_one_line(refused, 1, "1 key has a former lease that has ended", "nothing was undone")
        assert refused.text == "lease has ended: draft\n" and client.get("post")


def test_a_delete_that_is_still_being_counted_names_its_revision(
    server: LocalServer, store: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def times_out(_) -> int:
        raise TimeoutError

    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(server.store, "deleted", times_out)
    done = quorumlog("del", "a", "d", "--range", endpoints=store)
    assert done.status == 6 and "quorumlog undo 5 " in done.stderr and "counted (revision 5)" in done.stderr


def test_undo_finishes_although_the_ack_policy_is_not_met(server: LocalServer, store: str) -> None:
    with SyncClient(store, timeout_s=60) as client:
        client.txn(Txn().then(*(Put(f"k{number}") for number in range(127))))
        client.delete("a", "z")
    fail_the_ack_policy(server)
    done = quorumlog("undo", "6", endpoints=store)
    assert_one_line(done, 7, "done, but the ack policy was not met")
    assert done.text == "restored 130 keys (2 txns, up to revision 8)\n"


def test_a_put_with_a_ttl_is_applied_although_the_ack_policy_is_not_met(
    server: LocalServer, store: str
) -> None:
    fail_the_ack_policy(server)
    assert_one_line(quorumlog("put", "k", "v", "--ttl", "1h", endpoints=store), 7, "it is applied")
    assert ok(quorumlog("get", "k", endpoints=store)) == "k\nv\n"


def test_a_range_delete_that_misses_the_ack_policy_names_its_range(server: LocalServer, store: str) -> None:
    fail_the_ack_policy(server)
    done = quorumlog("del", "a", "c", "--range", endpoints=store)
    hint, error = done.stderr.splitlines()
    assert (done.status, done.text) == (7, "2\n") and "ack policy unmet" in error
    assert "from 'a' up to but excluding 'c'" in hint and hint.endswith(
        f": quorumlog undo 5 --endpoints={store}"
    )


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        (("app/", "--prefix"), "--prefix=app/"),
        (("app/a", "app/z", "--range"), "--prefix=app/"),
        (("app/\x1b", "--prefix"), "--hex --prefix=6170702f1b"),
    ],
)
def test_the_user_of_a_certificate_is_told_a_prefix(store: str, arguments: tuple, options: str) -> None:
    """Without one, undo is refused unless that user may read all keys."""
    with SyncClient(store, timeout_s=60) as client:
        client.txn(Txn().then(Put("app/b"), Put("app/\x1b")))
    certificate = {"QUORUMLOG_CERT": "unread.crt"}
    done = quorumlog("del", *arguments, endpoints=f"http://{store}", env=certificate)
    assert done.stderr.endswith(f"to undo: quorumlog undo 6 {options} --endpoints=http://{store}\n")
    assert ok(quorumlog("undo", "6", *options.split(), endpoints=store)).startswith("restored")


@pytest.mark.slow
def test_etcd_lets_a_restricted_user_undo_with_a_note(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, kind="etcd", size=1) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        endpoint = cluster.endpoints[0]
        require_login(endpoint)
        with SyncClient(endpoint, user="app", password=APP_PASSWORD, timeout_s=60) as app:
            revision = app.put("app/k").header.revision
            done = quorumlog("undo", str(revision), "--user", APP, "--timeout", "60", endpoints=endpoint)
            assert done.status == 0 and "only the keys that this user may read" in done.stderr
            assert app.get("app/k") is None
