"""Sends one random history to three members with low limits and to a real etcd, and compares their
answers.

Each write goes to a random member and to etcd. Between writes, members are killed, stopped, and kept down
until they need a snapshot. A member may be behind, so each of its reads is compared with the model at the
revision in the answer. At the end, all members must have the same data as etcd at each revision.
"""

import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import grpc.aio

from kvstore.errors import ApiError
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DefragmentRequest,
    DefragmentResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    HashRequest,
    HashResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from quorumlog_cli.history.rpc import Rpc, is_certainly_not_applied
from tests.kvstore.answers import settle_ties
from tests.kvstore.model import Model
from tests.kvstore.random_requests import ALL, Requests
from tests.support.cluster.cluster import HANG_S, LocalCluster, wait_until
from tests.support.cluster.judge import verify_equal_members
from tests.support.cluster.lagging_member import SMALL_LOG

LOW_LIMITS = Path(__file__).parents[1] / "support" / "cluster" / "low_limits.py"
FILL_BYTES = 30_000
REVISIONS_READ = 40

_CALLS: dict[type, tuple[str, Any]] = {
    PutRequest: ("KV/Put", PutResponse),
    DeleteRangeRequest: ("KV/DeleteRange", DeleteRangeResponse),
    RangeRequest: ("KV/Range", RangeResponse),
    TxnRequest: ("KV/Txn", TxnResponse),
    CompactionRequest: ("KV/Compact", CompactionResponse),
    DefragmentRequest: ("Maintenance/Defragment", DefragmentResponse),
    HashRequest: ("Maintenance/Hash", HashResponse),
}


class Refusal(NamedTuple):
    code: grpc.StatusCode
    text: str | None


class NotServed(NamedTuple):
    """A member could not execute the request now."""

    is_unknown: bool
    """Whether the write may have been applied, for example as part of a received state."""


class LowCluster(LocalCluster):
    """Members that get new random limits at each start."""

    def __init__(self, directory: Path, random: Random) -> None:
        super().__init__(directory, heartbeat_ms=50, election_ms=500, extra_args=SMALL_LOG)
        self._random = random

    def command(self, index: int, **changed: str) -> list[str]:
        seed = str(self._random.randrange(10**6))
        return [sys.executable, str(LOW_LIMITS), seed, *super().command(index, **changed)[1:]]


class BesideEtcd:
    def __init__(self, cluster: LocalCluster, members: list[Rpc], etcd: Rpc, random: Random) -> None:
        self._cluster = cluster
        self._members = members
        self._etcd = etcd
        self._random = random
        self._model = Model()
        self._requests = Requests(random, self._model, for_etcd=True)
        self.writes = self.reads = self.ends = self.unknown = 0

    async def run(self, writes: int) -> None:
        """Make this number of writes, with faults and reads between them."""
        while self.writes < writes:
            for _ in range(self._random.choice([5, 20, 60])):
                await self.write(self._requests.write())
            await self.read()
            await self._random.choice([self.end_one, self.end_one, self.end_all, self.fill, self.tidy])()
        await self.compare_all()

    async def write(self, request: Any) -> None:
        await wait_until(lambda: self._is_written(request), "a member takes a write")
        self.writes += 1

    async def _is_written(self, request: Any) -> bool:
        """Try the request at one member."""
        member = self._members[self._random.choice(self._cluster.running())]
        ours = await _ask(member, request)
        if isinstance(ours, NotServed):
            self.unknown += ours.is_unknown
            return ours.is_unknown and await self._was_applied(member, request)
        assert_same(request, ours, await self._write_beside(request))
        return True

    async def _write_beside(self, request: Any) -> Any:
        """Repeat the members' write in the model and in etcd, and return etcd's answer."""
        with suppress(ApiError):  # the answer of etcd is the right one
            if isinstance(request, CompactionRequest):
                self._model.compact(request.revision)
            else:
                self._model.write(request)
        return await _insist(self._etcd, request)

    async def _was_applied(self, member: Rpc, request: Any) -> bool:
        """Return whether a write was applied that `member` accepted and whose outcome it does not know.

        Later writes to this member follow that write in the log. So this method sends puts until the
        member confirms one. Revisions that none of these puts used belong to the write.
        """
        if isinstance(request, CompactionRequest):
            # The write uses no revision. One more put makes it certain that it is applied.
            await _insist(member, request)
            await self._write_beside(request)
            return True
        before = self._model.revision
        prefix = b"~%d/" % self.unknown
        names = count()

        async def is_put() -> bool:
            put = PutRequest(key=prefix + b"%d" % next(names))
            return not isinstance(await _ask(member, put), NotServed)

        await wait_until(is_put, "a member takes a put")
        found = await _insist(member, RangeRequest(key=prefix, range_end=prefix + b"~"))
        was_applied = found.header.revision > before + found.count
        if was_applied:
            await self._write_beside(request)
        for kv in found.kvs:
            await self._write_beside(PutRequest(key=kv.key))
        return was_applied

    async def read(self) -> None:
        """Read from each running member at its present revision."""
        for index in self._cluster.running():
            request = self._requests.range()
            request.serializable = True
            found = await _ask(self._members[index], request)
            if isinstance(found, NotServed | Refusal):
                continue  # which reads a member refuses depends on its revision
            revision = found.header.revision
            expected = self._model.as_of(revision, -1).read(request)
            assert_same(request, found, expected)
            self.reads += 1

    # -- between writes

    async def end_one(self) -> None:
        """End a member, or start one that was ended before."""
        away = set(range(len(self._members))) - set(self._cluster.running())
        if away:
            self._cluster.start(*away)
            return
        index = self._random.randrange(len(self._members))
        if self._random.random() < 0.3:
            await self._cluster.stop(index)
        else:
            self._cluster.kill(index)
        self.ends += 1
        if self._random.random() < 0.5:
            self._cluster.start(index)

    async def end_all(self) -> None:
        self._cluster.kill(*self._cluster.running())
        self._cluster.start()
        self.ends += len(self._members)

    async def fill(self) -> None:
        """Write more than a log keeps, so that members that are down need a snapshot."""
        for _ in range(10):
            await self.write(PutRequest(key=self._requests.key(), value=bytes(FILL_BYTES)))

    async def tidy(self) -> None:
        await self.write(CompactionRequest(revision=self._model.revision, physical=True))
        await _insist(self._members[self._random.choice(self._cluster.running())], DefragmentRequest())

    # -- at the end

    async def compare_all(self) -> None:
        away = set(range(len(self._members))) - set(self._cluster.running())
        if away:
            self._cluster.start(*away)
        await self._cluster.wait_healthy()
        if self._model.compacted == self._model.revision:  # which has no hash
            await self.write(PutRequest(key=b"a"))
        now, first = self._model.revision, max(self._model.compacted, 1)
        for revision in range(first, now + 1, max((now - first) // REVISIONS_READ, 1)):
            request = RangeRequest(key=ALL, range_end=ALL, revision=revision)
            theirs = await _insist(self._etcd, request)
            for member in self._members:
                assert_same(request, await _insist(member, request), theirs)
        await verify_equal_members(self._cluster, now)
        hashes = {(await _insist(member, HashRequest())).hash for member in self._members}
        assert len(hashes) == 1, "members have other records"


async def _ask(rpc: Rpc, request: Any, **options: Any) -> Any:
    """Return the answer, a Refusal or NotServed."""
    method, response = _CALLS[type(request)]
    try:
        answer = await rpc.start(method, request, response.FromString, timeout_s=HANG_S, **options)
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.UNAVAILABLE:
            return NotServed(is_unknown=not is_certainly_not_applied(error))
        return Refusal(error.code(), error.details())
    return answer


async def _insist(rpc: Rpc, request: Any) -> Any:
    """Repeat the request until there is an answer or a Refusal."""

    async def answered() -> tuple[Any] | None:
        answer = await _ask(rpc, request)
        return None if isinstance(answer, NotServed) else (answer,)

    return (await wait_until(answered, "a member serves"))[0]


def assert_same(request: Any, ours: Any, theirs: Any) -> None:
    if isinstance(ours, Refusal) or isinstance(theirs, Refusal):
        assert ours == theirs, request
        return
    for answer in (ours, theirs):
        answer.header.cluster_id = answer.header.member_id = answer.header.raft_term = 0
    settle_ties(request, ours, theirs)
    assert ours == theirs, request


@asynccontextmanager
async def beside_etcd(directory: Path, seed: int) -> AsyncIterator[BesideEtcd]:
    """Start members and an etcd with their files in `directory`. All of them end with the block."""
    random = Random(seed)
    async with AsyncExitStack() as stack:
        ours = stack.enter_context(LowCluster(directory / "ours", random))
        theirs = stack.enter_context(LocalCluster(directory / "etcd", kind="etcd", size=1))
        for cluster in (ours, theirs):
            cluster.start()
        for cluster in (ours, theirs):
            await cluster.wait_healthy()
        members = [await stack.enter_async_context(Rpc(endpoint)) for endpoint in ours.endpoints]
        etcd = await stack.enter_async_context(Rpc(theirs.endpoints[0]))
        yield BesideEtcd(ours, members, etcd, random)
