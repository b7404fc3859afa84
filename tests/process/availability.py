"""Breaks a cluster in several ways, and finds what each of its nodes can still do.

The rows are those of docs/reference/replication.md. Requests to real processes decide each cell:

* A write, a linearizable read or a change of the members gives `yes`, `no` (certainly not done) or
  `unknown`.
* A serializable read returns the `newest` value or an `old` one.
* A status request gives `yes` or `no`.

Where the table says yes, the test repeats the request until a deadline, because an election may be
running. Where it says no, one attempt is enough: a node that may not answer must never answer.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc.aio

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc, is_certainly_not_applied
from tests.support.cluster import links
from tests.support.cluster.cluster import ClusterError, LocalCluster, wait_until
from tests.support.cluster.cuts import Link, apart, one_way

DOCUMENT = Path(__file__).parents[2] / "docs" / "reference" / "replication.md"
OPERATIONS = ("put", "linearizable read", "serializable read", "member change", "status")
HEAD = ("shape", "asked at", *OPERATIONS)
SIZE = 5

PATIENCE_S = 20.0
"""The time limit for a request that should succeed."""
ATTEMPT_S = 0.7
"""The time limit of one call. A node without a leader waits for one until shortly before this deadline."""
TEXTS = ("etcdserver: no leader", "etcdserver: request timed out", "etcdserver: leader changed")
KEY = b"k"

Row = tuple[str, ...]
"""The cells of a row, in the order of HEAD."""


@dataclass(frozen=True, slots=True)
class Place:
    """Nodes of a broken cluster that are in the same situation."""

    words: str
    nodes: tuple[int, ...]
    has_leader: bool
    """Whether these nodes have a leader. If not, the test waits until they know this before it asks them."""


@dataclass(frozen=True, slots=True)
class Shape:
    """One way to break a cluster. Node 0 leads at the beginning."""

    words: str
    make: Callable[[LocalCluster, Sequence[int]], Awaitable[None]]
    """Breaks the cluster. The second argument has the real indexes of the nodes, in this order."""
    places: tuple[Place, ...]


async def nothing(cluster: LocalCluster, order: Sequence[int]) -> None:
    """Leave the cluster as it is."""


def cut(pairs: Collection[Link]) -> Callable[[LocalCluster, Sequence[int]], Awaitable[None]]:
    async def make(cluster: LocalCluster, order: Sequence[int]) -> None:
        await links.cut(cluster, {(order[sender], order[receiver]) for sender, receiver in pairs})

    return make


def down(*numbers: int) -> Callable[[LocalCluster, Sequence[int]], Awaitable[None]]:
    async def make(cluster: LocalCluster, order: Sequence[int]) -> None:
        cluster.kill(*(order[number] for number in numbers))

    return make


REST = (1, 2, 3, 4)
SHAPES = (
    Shape("no fault", nothing, (Place("any member", (0, 1, 2, 3, 4), True),)),
    Shape("2 of 5 are down, including the leader", down(0, 1), (Place("the 3 others", (2, 3, 4), True),)),
    Shape("3 of 5 are down", down(2, 3, 4), (Place("the 2 others", (0, 1), False),)),
    Shape(
        "cut 2 \\| 3, the leader is on the side of 2",
        cut(apart([(0, 1), (2, 3, 4)])),
        (Place("the 3", (2, 3, 4), True), Place("the 2", (0, 1), False)),
    ),
    Shape(
        "cut 2 \\| 3, the leader is on the side of 3",
        cut(apart([(3, 4), (0, 1, 2)])),
        (Place("the 3", (0, 1, 2), True), Place("the 2", (3, 4), False)),
    ),
    Shape(
        "cut 2 \\| 2 \\| 1",
        cut(apart([(0, 1), (2, 3), (4,)])),
        (Place("any member", (0, 1, 2, 3, 4), False),),
    ),
    Shape(
        "the leader is cut off alone",
        cut(apart([(0,), REST])),
        (Place("the others", REST, True), Place("the old leader", (0,), False)),
    ),
    Shape(
        "the leader can send but not receive",
        cut(one_way(REST, (0,))),
        (Place("the others", REST, True), Place("the old leader", (0,), False)),
    ),
    Shape(
        "the leader can receive but not send",
        cut(one_way((0,), REST)),
        (Place("the others", REST, True), Place("the old leader", (0,), True)),
    ),
    Shape(
        "only the link between the leader and one follower is cut",
        cut(apart([(0,), (4,)])),
        (Place("the others", (0, 1, 2, 3), True), Place("the follower", (4,), False)),
    ),
    Shape(
        "a bridge: 2 and 2 are cut from each other, the fifth reaches all",
        cut(apart([(0, 1), (3, 4)])),
        (Place("the leader's side, the bridge", (0, 1, 2), True), Place("the other side", (3, 4), False)),
    ),
)


@contextlib.asynccontextmanager
async def connected(cluster: LocalCluster, index: int, timeout_s: float = 5.0) -> AsyncIterator[Rpc]:
    """Yield a connected channel, so that the test measures the answer and not the connection."""
    async with Rpc(cluster.members[index].endpoint, timeout_s=timeout_s) as rpc:
        if not await rpc.is_connected(PATIENCE_S):
            raise ClusterError(f"{cluster.members[index].name} cannot be reached")
        yield rpc


async def find_rows(cluster: LocalCluster, shape: Shape, expected: Sequence[Row]) -> list[Row]:
    """Break the cluster, ask its nodes, repair it and return the rows. The cluster must be healthy at the
    start.

    `expected` has the rows of the document. It decides only how long the test waits for each answer.
    """
    leader = await cluster.leader()
    order = [leader, *(index for index in range(SIZE) if index != leader)]
    before, newest = b"before", b"before"
    await _write(cluster, leader, before)
    await _wait_shown(cluster, range(SIZE), before)
    await shape.make(cluster, order)
    rows = []
    try:
        for place in shape.places:
            nodes = [order[number] for number in place.nodes]
            if not place.has_leader:
                await _wait_leaderless(cluster, nodes)
            due = _due(expected, shape, place)
            if due["put"] == "yes":
                newest = b"after"
                await _write(cluster, nodes[0], newest)
            asked = await asyncio.gather(*(_ask(cluster, index, newest, due) for index in nodes))
            for found in asked:
                found["member change"] = asked[0].get("member change") or await _change(
                    cluster, nodes[0], due["member change"]
                )
            rows += sorted(
                {(shape.words, place.words, *(found[name] for name in OPERATIONS)) for found in asked}
            )
    finally:
        await _mend(cluster)
    return rows


def _due(expected: Sequence[Row], shape: Shape, place: Place) -> dict[str, str]:
    for row in expected:
        if row[:2] == (shape.words, place.words):
            return dict(zip(OPERATIONS, row[2:], strict=True))
    return dict.fromkeys(OPERATIONS, "?")


async def _ask(cluster: LocalCluster, index: int, newest: bytes, due: dict[str, str]) -> dict[str, str]:
    async with connected(cluster, index, ATTEMPT_S) as rpc:

        async def put() -> str:
            await rpc.put(rpc_pb2.PutRequest(key=b"other-%d" % index, value=b"x"))
            return "yes"

        async def read() -> str:
            reply = await rpc.range(rpc_pb2.RangeRequest(key=KEY))
            assert [kv.value for kv in reply.kvs] == [newest], "a linearizable read is never old"
            return "yes"

        async def read_stale() -> str:
            reply = await rpc.range(rpc_pb2.RangeRequest(key=KEY, serializable=True))
            return "newest" if [kv.value for kv in reply.kvs] == [newest] else "old"

        async def status() -> str:
            await rpc.status()
            return "yes"

        works = {"put": put, "linearizable read": read, "serializable read": read_stale, "status": status}
        answers = await asyncio.gather(*(_try(work, due[name]) for name, work in works.items()))
        return dict(zip(works, answers, strict=True))


async def _change(cluster: LocalCluster, index: int, due: str) -> str:
    """Add a learner that never runs, and remove it again."""
    async with connected(cluster, index, ATTEMPT_S) as rpc:

        async def add() -> str:
            await _remove_learners(rpc)
            request = rpc_pb2.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
            await rpc.start("Cluster/MemberAdd", request, rpc_pb2.MemberAddResponse.FromString)
            return "yes"

        found = await _try(add, due)
        if found == "yes":

            async def removed() -> str:
                await _remove_learners(rpc)
                return "yes"

            await _try(removed, "yes")
        return found


async def _try(work: Callable[[], Awaitable[str]], due: str) -> str:
    """Return the result of `work`, or the cell for its error."""
    begin = time.monotonic()
    deadline = begin + (PATIENCE_S if due in ("yes", "newest", "unknown") else 0)
    while True:
        try:
            found = await work()
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED and time.monotonic() < begin + PATIENCE_S:
                # The answer came too late because the machine was busy.
                continue
            assert error.code() == grpc.StatusCode.UNAVAILABLE, f"{error.code()}: {error.details()}"
            assert (error.details() or "").startswith(TEXTS), error.details()
            found = "no" if is_certainly_not_applied(error) else "unknown"
        if found in ("yes", due) or time.monotonic() > deadline:
            return found
        await asyncio.sleep(0.05)


async def _write(cluster: LocalCluster, index: int, value: bytes) -> None:
    """Repeat a write until it is acknowledged."""
    async with connected(cluster, index, ATTEMPT_S) as rpc:

        async def put() -> str:
            await rpc.put(rpc_pb2.PutRequest(key=KEY, value=value))
            return "yes"

        assert await _try(put, "yes") == "yes", (
            f"{value!r} was not acknowledged at {cluster.members[index].name}"
        )


async def _wait_shown(cluster: LocalCluster, nodes: Sequence[int], value: bytes) -> None:
    for index in nodes:
        async with connected(cluster, index) as rpc:

            async def shows(rpc: Rpc = rpc) -> bool:
                reply = await rpc.range(rpc_pb2.RangeRequest(key=KEY, serializable=True))
                return [kv.value for kv in reply.kvs] == [value]

            await wait_until(shows, f"{cluster.members[index].name} shows {value!r}", PATIENCE_S)


async def _wait_leaderless(cluster: LocalCluster, nodes: Sequence[int]) -> None:
    for index in nodes:
        async with connected(cluster, index) as rpc:

            async def knows(rpc: Rpc = rpc) -> bool:
                return not (await rpc.status()).leader

            await wait_until(knows, f"{cluster.members[index].name} knows that it has no leader", PATIENCE_S)


async def _mend(cluster: LocalCluster) -> None:
    """Restore the links, start stopped nodes, and undo changes whose outcome was unknown."""
    await links.heal(cluster)
    gone = [index for index in range(SIZE) if index not in cluster.running()]
    if gone:
        cluster.start(*gone)
    await cluster.wait_healthy()
    async with connected(cluster, 0) as rpc:
        await _remove_learners(rpc)


async def _remove_learners(rpc: Rpc) -> None:
    request = rpc_pb2.MemberListRequest(linearizable=True)
    for member in (
        await rpc.start("Cluster/MemberList", request, rpc_pb2.MemberListResponse.FromString)
    ).members:
        if member.isLearner:
            remove = rpc_pb2.MemberRemoveRequest(ID=member.ID)
            await rpc.start("Cluster/MemberRemove", remove, rpc_pb2.MemberRemoveResponse.FromString)


# --- the document -------------------------------------------------------------------------------------------


def as_markdown(rows: Sequence[Row]) -> str:
    lines = [HEAD, ("---",) * len(HEAD), *rows]
    return "\n".join(
        f"| {' | '.join(line)} |".replace("| --- ", "|---").replace("---|", "---|") for line in lines
    )


def documented(text: str) -> list[Row]:
    """Return the rows of the document's table."""
    rows = []
    for line in text.splitlines():
        cells = tuple(cell.strip() for cell in line.replace("\\|", "\0").strip().strip("|").split("|"))
        if len(cells) == len(HEAD) and cells != HEAD and not cells[0].startswith("---"):
            rows.append(tuple(cell.replace("\0", "\\|") for cell in cells))
    return rows
