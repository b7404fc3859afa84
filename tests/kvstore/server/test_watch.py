"""Watches over gRPC."""

import asyncio
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import grpc
import pytest

from kvstore.pb.rpc_pb2 import PutRequest, WatchCreateRequest, WatchRequest
from kvstore.server import ApiContext, ApiSettings
from kvstore.server.services import watch as watch_module
from kvstore.store import Store
from raft import NoQuorum
from tests.kvstore.watching import WatchClient
from tests.support.etcd import ETCDCTL
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalCall, LocalReplica, LocalServer
from tests.support.kvstore.rpc import Client

QUICK = ApiSettings(election_timeout_s=0.02, progress_interval_s=0.02)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LocalServer]:
    server = LocalServer(str(tmp_path / "state"), QUICK)
    yield server
    server.stop()


@pytest.fixture
def watch(client: Client) -> Iterator[WatchClient]:
    watch = WatchClient(client.channel, metadata=(("hasleader", "true"),))
    yield watch
    watch.close()


def test_an_idle_watch_gets_progress_notifications(
    server: LocalServer, client: Client, watch: WatchClient
) -> None:
    watch.begin(b"a")
    watch.begin(b"a", progress_notify=True)
    client.call("KV/Put", PutRequest(key=b"b"))
    while (told := watch.next()).header.revision < 2:
        assert told.watch_id == 1 and not told.events
    assert (told.watch_id, told.header.revision, len(told.events)) == (1, 2, 0)


def test_a_negative_revision_is_refused_in_etcds_words(watch: WatchClient) -> None:
    refused = watch.begin(b"a", start_revision=-1)
    assert refused.cancel_reason == "etcdserver: mvcc: required revision has been compacted"


def test_progress_waits_for_all_watches_and_for_a_leader(
    server: LocalServer, client: Client, watch: WatchClient
) -> None:
    """etcd 3.5.1 answers at once, even for a watch that has missed events (etcd #15220, #17507)."""
    watch.begin(b"a", start_revision=4)
    watch.ask_progress()
    watch.begin(b"b")  # so the request before it was handled
    for _ in range(2):
        client.call("KV/Put", PutRequest(key=b"b"))
    replies = [watch.next() for _ in range(3)]
    assert [(reply.watch_id, reply.header.revision) for reply in replies] == [(1, 2), (1, 3), (-1, 3)]


def test_without_a_leader_the_stream_ends_if_its_client_wants_that(
    server: LocalServer, client: Client, watch: WatchClient
) -> None:
    patient = WatchClient(client.channel)
    for each in (patient, watch):
        each.begin(b"a")
    server.replica.leader = 0
    with pytest.raises(grpc.RpcError) as caught:
        watch.next()
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert caught.value.details() == "etcdserver: no leader"
    patient.ask_progress()
    patient.begin(b"a")  # so the request before it was handled, and not answered
    server.replica.leader = 1
    assert patient.next().watch_id == -1
    patient.close()


def test_a_new_stream_waits_for_the_end_of_an_election(server: LocalServer, client: Client) -> None:
    """etcdctl does not ask another member when it is told that there is no leader."""
    replica, metadata = server.replica, (("hasleader", "true"),)
    replica.leader, replica.failure = 0, NoQuorum()
    refused = WatchClient(client.channel, metadata=metadata)
    with pytest.raises(grpc.RpcError) as caught:
        refused.begin(b"a")
    assert caught.value.details() == "etcdserver: no leader"

    async def elect(*, timeout_s: float) -> None:
        replica.leader = 1

    replica.read_barrier = elect
    watch = WatchClient(client.channel, metadata=metadata)
    assert watch.begin(b"a").created
    watch.close()


def test_bytes_that_are_no_request_end_the_stream(server: LocalServer, client: Client) -> None:
    call = client.channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([b"\xff"]), timeout=20)
    with pytest.raises(grpc.RpcError) as caught:
        next(call)
    assert caught.value.details() == "grpc: error unmarshalling request"


def test_a_server_that_stops_sends_its_clients_elsewhere(server: LocalServer, watch: WatchClient) -> None:
    watch.begin(b"a")

    async def refuse() -> None:
        server.grpc_server.refuse()

    server.run(refuse())
    with pytest.raises(grpc.RpcError) as caught:
        watch.next()
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert caught.value.details() == "etcdserver: server stopped"


def test_more_replies_than_may_wait(server: LocalServer, client: Client, watch: WatchClient) -> None:
    """The rest comes from history."""
    for _ in range(100):
        watch.create(b"a")
    for _ in range(100):
        assert watch.next().created
    for _ in range(2):
        client.call("KV/Put", PutRequest(key=b"a", value=bytes(10_000)))
    seen: Counter[tuple[int, int]] = Counter()
    while seen.total() < 200:
        reply = watch.next()
        seen.update((event.kv.mod_revision, reply.watch_id) for event in reply.events)
    assert len(seen) == 200 and set(seen.values()) == {1}


def test_a_member_with_too_many_watches_sends_clients_elsewhere(
    server: LocalServer, client: Client, watch: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "WATCHERS_MAX", 1)
    watch.begin(b"a")
    refused = watch.begin(b"b")
    assert refused.canceled and "too many watches" in refused.cancel_reason
    other = WatchClient(client.channel)
    other.create(b"a")
    with pytest.raises(grpc.RpcError) as caught:
        other.next()
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    other.close()


async def test_a_client_that_reads_nothing_holds_up_no_other(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "LARGE_REPLIES_MAX", 1)
    monkeypatch.setattr(watch_module, "LARGE_REPLY_S_MAX", 0.01)
    fill(store, PutRequest(key=b"a", value=bytes(watch_module.LARGE_BYTES)))
    service = watch_module.WatchService(ApiContext(store, LocalReplica(store)))

    async def requests() -> AsyncIterator[WatchRequest]:
        yield WatchRequest(create_request=WatchCreateRequest(key=b"a", start_revision=2))

    async with asyncio.timeout(60):
        calls = [service.watch(requests(), LocalCall()) for _ in range(2)]
        for call in calls:
            await anext(call)
            assert len(await anext(call)) > watch_module.LARGE_BYTES
    for call in calls:
        await call.aclose()


def test_etcdctl_watches_history_and_then_what_happens(server: LocalServer, client: Client) -> None:
    client.call("KV/Put", PutRequest(key=b"foo", value=b"old"))
    command = [ETCDCTL, f"--endpoints=127.0.0.1:{server.port}", "watch", "foo", "--rev=2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        assert watch.stdout is not None
        assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "foo\n", "old\n"]
        client.call("KV/Put", PutRequest(key=b"foo", value=b"new"))
        assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "foo\n", "new\n"]
        watch.kill()
