"""Watches of a real etcd and of our server tell the same.

Each scenario runs on both. They get the same writes, so their revisions stay equal. A reply may hold more or
fewer revisions here than there, so `Told` compares what each watch was told, and checks that no revision was
divided.
"""

from collections.abc import Callable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from tests.kvstore.watching import WatchClient
from tests.support.etcd import running_etcd
from tests.support.kvstore.replicas import LocalServer
from tests.support.kvstore.rpc import Client

NOPUT, NODELETE = WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE


class System:
    """One of the two, with what a scenario does on it."""

    def __init__(self, client: Client) -> None:
        self.client = client

    def watch(self) -> WatchClient:
        return WatchClient(self.client.channel)

    def put(self, key: bytes, value: bytes = b"v") -> int:
        return self.client.call("KV/Put", PutRequest(key=key, value=value)).header.revision

    def delete(self, key: bytes, end: bytes = b"") -> int:
        return self.client.call("KV/DeleteRange", DeleteRangeRequest(key=key, range_end=end)).header.revision

    def txn(self, *ops: RequestOp) -> int:
        return self.client.call("KV/Txn", TxnRequest(success=ops)).header.revision

    def compact(self, revision: int) -> None:
        self.client.call("KV/Compact", CompactionRequest(revision=revision, physical=True))


@pytest.fixture(scope="module")
def systems(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[System, System]]:
    directory: Path = tmp_path_factory.mktemp("twin")
    with running_etcd(directory / "etcd") as etcd:
        server = LocalServer(str(directory / "state"))
        clients = Client(server.port), Client(etcd.client_port)
        yield System(clients[0]), System(clients[1])
        for client in clients:
            client.close()
        server.stop()


class Told(NamedTuple):
    """What a reply said, without what may differ."""

    watch_id: int
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    reason: str = ""
    revision: int = 0
    """Of the header. 0 for events, which have their own, and where etcd leaves it out."""
    events: tuple[Any, ...] = ()


def told(reply: WatchResponse) -> Told:
    events = tuple(map(fact, reply.events))
    if events:
        assert reply.header.revision >= events[-1][2]
    return Told(
        reply.watch_id,
        reply.created,
        reply.canceled,
        reply.compact_revision,
        reply.cancel_reason,
        0 if events or reply.compact_revision else reply.header.revision,
        events,
    )


def fact(event: Event) -> tuple[Any, ...]:
    kind = "delete" if event.type else "put"
    kv, previous = event.kv, event.prev_kv
    before = (previous.value, previous.mod_revision) if event.HasField("prev_kv") else None
    return kind, kv.key, kv.mod_revision, kv.value[:9], kv.create_revision, kv.version, before


END = b"end"


def begin(watch: WatchClient, key: bytes, end: bytes = b"", **fields: Any) -> Told:
    """Create a watch, and return the answer once it is there."""
    return told(watch.begin(key, end, **fields))


def read(watch: WatchClient, watches: int = 1) -> list[Told]:
    """Return what was told until so many watches have the event of END. Joins the events of each watch."""
    replies: list[Told] = []
    ended = 0
    while ended < watches:
        replies.append(told(watch.next()))
        ended += sum(event[1] == END for event in replies[-1].events)
    revisions = [(reply.watch_id, {event[2] for event in reply.events}) for reply in replies]
    for position, (watch_id, inside) in enumerate(revisions):
        assert not any(inside & later for id_, later in revisions[position + 1 :] if id_ == watch_id)
    replies.sort(key=lambda reply: reply.watch_id)
    joined = []
    for (watch_id, has_events), some in groupby(replies, lambda reply: (reply.watch_id, bool(reply.events))):
        if has_events:
            joined.append(Told(watch_id, events=sum((reply.events for reply in some), ())))
        else:
            joined += some
    return joined


def put(key: bytes, value: bytes = b"") -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=value))


def delete(key: bytes, end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end))


# -- scenarios: each is one check-box of etcd's behaviour ---------------------------------------------------


def creates_are_answered_first_and_in_order(system: System, watch: WatchClient) -> Any:
    for _ in range(3):
        watch.create(b"a")
    answers = [told(watch.next()) for _ in range(3)]
    system.put(b"a")
    return answers, sorted(told(watch.next()) for _ in range(3))


def ids(system: System, watch: WatchClient) -> Any:
    """The server skips ids that the client has chosen. An id that is used is refused, and free afterwards."""
    for watch_id in (0, 1, 2, 0, 2, 7, 0, 0):
        watch.create(b"a", watch_id=watch_id)
    answers = [told(watch.next()) for _ in range(8)]
    watch.cancel(7)
    watch.create(b"a", watch_id=7)
    return answers, told(watch.next()), told(watch.next())


def ranges(system: System, watch: WatchClient) -> Any:
    """No key means the first key, and one zero byte as the end means all that follow."""
    spans = [(b"", b""), (b"", b"\0"), (b"b", b"\0"), (b"b", b"d"), (b"b", b"c"), (b"b\xff", b"c")]
    empty = [(b"b", b"b"), (b"c", b"b")]
    answers = [begin(watch, *span) for span in spans + empty]
    for key in (b"\0", b"a", b"b", b"b\xff", b"b\xff\xff", b"c", b"d", END):
        system.put(key)
    return answers, read(watch, 2)


def a_start_in_the_past(system: System, watch: WatchClient) -> Any:
    first = system.put(b"a", b"1")
    system.put(b"b")
    system.put(b"a", b"2")
    system.delete(b"a")
    answers = [begin(watch, b"a", b"f", start_revision=first + later) for later in (0, 2)]
    system.put(b"a", b"3")
    system.put(END)
    return answers, read(watch, 2)


def a_start_in_the_future(system: System, watch: WatchClient) -> Any:
    now = system.put(b"a", b"1")
    created = begin(watch, b"a", b"f", start_revision=now + 3)
    for value in (b"2", b"3", b"4"):
        system.put(b"a", value)
    system.put(END)
    return created, read(watch)


def a_start_in_compacted_history(system: System, watch: WatchClient) -> Any:
    """The client learns from where it can go on, and goes on there."""
    for value in (b"1", b"2", b"3"):
        system.put(b"a", value)
    now = system.put(b"b")
    system.compact(now)
    refused = begin(watch, b"a", b"f", start_revision=now - 2), told(watch.next())
    watch.cancel(refused[1].watch_id)
    refused += (told(watch.next()),)
    created = begin(watch, b"a", b"f", start_revision=refused[1].compact_revision)
    system.put(END)
    return refused, created, read(watch)


def cancelling(system: System, watch: WatchClient) -> Any:
    """Nothing answers the cancellation of an unknown watch, or an empty request."""
    watch.create(b"a")
    watch.create(END)
    watch.cancel(5)
    watch.send(WatchRequest())
    watch.cancel(0)
    answers = [told(watch.next()) for _ in range(3)]
    system.put(b"a")
    system.put(END)
    return answers, read(watch)


def a_txn_is_told_at_once(system: System, watch: WatchClient) -> Any:
    system.put(b"d")
    created = begin(watch, b"a", b"f")
    system.txn(put(b"c"), put(b"a"), delete(b"d"), put(b"b"))
    at_once = told(watch.next())
    system.delete(b"a", b"f")
    deleted = told(watch.next())
    assert len(at_once.events) == 4 and len(deleted.events) == 3
    return created, at_once, deleted


def filters(system: System, watch: WatchClient) -> Any:
    for chosen in ([], [NOPUT], [NODELETE], [NOPUT, NODELETE]):
        begin(watch, b"a", b"f", filters=chosen)
    first = system.put(b"a")
    system.delete(b"a")
    system.txn(put(b"a"), put(b"b"), delete(b"c"))
    system.txn(delete(b"a"), put(b"c"))
    system.put(END)
    system.delete(END)
    told_live = read(watch, 4)
    begin(watch, b"a", b"f", filters=[NOPUT], start_revision=first)
    return told_live, told(watch.next())


def the_previous_version(system: System, watch: WatchClient) -> Any:
    """There is none for a new key, nor if it was compacted."""
    begin(watch, b"a", b"f", prev_kv=True)
    first = system.put(b"a", b"1")
    system.put(b"a", b"2")
    system.txn(put(b"b"), delete(b"a"))
    system.put(b"a", b"3")
    system.put(END)
    live = read(watch)
    begin(watch, b"a", b"f", prev_kv=True, start_revision=first)
    later = read(watch)
    now = system.put(b"a", b"4")
    system.put(END)
    before = read(watch, 2)  # both look up the previous version only when they tell a change
    system.compact(now)
    begin(watch, b"a", b"f", prev_kv=True, start_revision=now)
    system.delete(END)
    return live, later, before, read(watch, 4)


def progress_when_asked(system: System, watch: WatchClient) -> Any:
    begin(watch, b"a")
    system.put(b"a")
    watch.next()
    watch.ask_progress()
    return told(watch.next())


def requests_may_end_before_the_replies(system: System, watch: WatchClient) -> Any:
    created = begin(watch, b"a", b"f")
    watch.half_close()
    system.put(END)
    return created, read(watch)


def many_revisions(system: System, watch: WatchClient) -> Any:
    first = system.put(b"a")
    for number in range(30):
        system.txn(*(put(b"a%d" % key, b"%d" % number) for key in range(40)))
    system.put(END)
    return begin(watch, b"a", b"f", start_revision=first), read(watch)


def fragments(system: System, watch: WatchClient) -> Any:
    """Only a client that asks for it gets a large revision in several replies."""
    large = bytes(700_000)
    first = system.txn(put(b"a", large), put(b"b", large))
    system.txn(put(b"a", large), put(b"b", large))
    replies = []
    for fragment in (False, True):
        begin(watch, b"a", b"c", start_revision=first + 1, prev_kv=True, fragment=fragment)
        replies += [watch.next() for _ in range(1 + fragment)]
    return [(reply.fragment, [fact(event)[:3] for event in reply.events]) for reply in replies]


SCENARIOS: list[Callable[[System, WatchClient], Any]] = [
    creates_are_answered_first_and_in_order,
    ids,
    ranges,
    a_start_in_the_past,
    a_start_in_the_future,
    a_start_in_compacted_history,
    cancelling,
    a_txn_is_told_at_once,
    filters,
    the_previous_version,
    progress_when_asked,
    requests_may_end_before_the_replies,
    many_revisions,
    fragments,
]


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_same(systems: tuple[System, System], scenario: Callable[[System, WatchClient], Any]) -> None:
    results = []
    for system in systems:
        watch = system.watch()
        results.append(scenario(system, watch))
        watch.close()
        system.delete(b"\0", b"\0")  # the next scenario begins with nothing, at the same revision
    ours, theirs = results
    assert ours == theirs
