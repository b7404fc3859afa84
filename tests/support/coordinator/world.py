"""Several nodes with coordinators in one process, on virtual time. They share a store in memory.

The actions of a node are numbered events: each write and each call has one event at its beginning, and
one when it has taken effect but nobody knows this yet. A test can kill a node at any event.
"""

import asyncio
import copy
import functools
import inspect
from collections import Counter

from coordinator.participants.protocol import Answer
from coordinator.storage import records
from coordinator.storage.format_record import Format
from coordinator.testing import cluster
from coordinator.transaction import Branch, Options, Result, Status, Transaction
from tests.support.virtual_loop import virtually as virtually

RETENTION_S = 1800
ID_RETENTION_S = 7 * 86_400


class Participants:
    """Counts its calls. `answers` has the answers by operation, or by branch and operation."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str, str]] = []
        self.answers: dict[str, list[Result]] = {}
        """The last answer is repeated."""
        self.bodies: dict[str, str] = {}
        self.takes_s = 0.01
        self.payloads: dict[str, str] = {}
        """The last payloads."""

    def count(self, gid: str) -> Counter:
        return Counter(f"{branch_id}/{op}" for known, branch_id, op in self.calls if known == gid)

    def answer(self, request) -> Answer:
        self.calls.append((request.gid, request.branch_id, request.op))
        name = f"{request.branch_id}/{request.op}"
        self.payloads[name] = request.payload
        script = self.answers.get(name) or self.answers.get(request.op)
        result = Result.DONE if not script else script.pop(0) if len(script) > 1 else script[0]
        status = {Result.DONE: 200, Result.REFUSED: 409, Result.ONGOING: 425}.get(result)
        return Answer(
            result, status, "" if result is Result.DONE else "it says why", 10, self.bodies.get(name, "")
        )


class Node(cluster.Node):
    def __init__(self, world: World, name: str) -> None:
        super().__init__(
            world,
            name,
            retention_s=RETENTION_S,
            id_retention_s=ID_RETENTION_S,
            has_space=lambda: world.has_space,
        )
        self.world = world
        self.died = asyncio.Event()
        self._delay_packing()

    def _delay_packing(self) -> None:
        """Keep the coordinator from packing while the world says so, to get the records of an old store."""
        coordinator, world = self.coordinator, self.world
        format_of, start_packing = coordinator._format, coordinator._start_packing

        def unpacked_format(*restore) -> bytes:
            record = Format.decode(format_of(*restore))
            return record._replace(
                is_packed=record.is_packed and (world.may_pack or coordinator.kv.packs)
            ).encode()

        async def pack_if_allowed() -> None:
            await coordinator.is_used.wait()
            if world.may_pack:
                await start_packing()

        coordinator._format, coordinator._start_packing = unpacked_format, pack_if_allowed

    def kill(self) -> None:
        super().kill()
        self.died.set()

    async def on_event(self, event: str) -> None:
        self.world.happened(self, event)
        await super().on_event(event)

    async def ask(self, request) -> Answer:
        await asyncio.sleep(self.world.participants.takes_s)
        return self.world.participants.answer(request)


class Client:
    """Has the methods of `Coordinator`. If a node dies during a request, it asks the next one."""

    def __init__(self, world: World) -> None:
        self._world = world

    def __getattr__(self, name: str):
        method = getattr(self._world.living.coordinator, name)
        return functools.partial(self._ask, name) if inspect.iscoroutinefunction(method) else method

    async def _ask(self, name: str, *args, **kwargs):
        while True:
            node, again = self._world.living, copy.deepcopy(args)
            asked = asyncio.ensure_future(getattr(node.coordinator, name)(*args, **kwargs))
            died = asyncio.ensure_future(node.died.wait())
            await asyncio.wait({asked, died}, return_when=asyncio.FIRST_COMPLETED)
            died.cancel()
            if asked.done():
                return asked.result()
            asked.cancel()
            args = again


class World(cluster.Cluster):
    """Several nodes: `async with World(3) as world`. The first one leads the log."""

    def __init__(self, nodes: int = 1, cluster: str = "c1") -> None:
        super().__init__(cluster)
        self.participants = Participants()
        self.has_space = True
        self.may_pack = True
        """False keeps finished transactions unpacked."""
        self.events: list[str] = []
        """The events of the node that takes the requests."""
        self.kill_at: int | str | None = None
        """The number of an event, or its name for its first occurrence."""
        self.client = Client(self)
        self._awaited: dict[str, asyncio.Event] = {}
        self.nodes: list[Node] = []
        self._size = nodes

    async def __aenter__(self) -> World:
        self.nodes = [await Node(self, f"n{number}").start() for number in range(1, self._size + 1)]
        self.leader = self.nodes[0]
        return self

    async def __aexit__(self, *_) -> None:
        for node in self.nodes:
            await node.stop()

    @property
    def living(self) -> Node:
        """The first node that lives. It takes the requests."""
        return next(node for node in self.nodes if not node.is_dead)

    def happened(self, node: Node, event: str) -> None:
        if node.is_dead or node is not self.living:
            return
        self.events.append(event)
        self._awaited.setdefault(event, asyncio.Event()).set()
        if self.kill_at in (len(self.events) - 1, event):
            self.kill_at = None
            node.kill()
            self.leader = self.living

    async def until(self, event: str) -> None:
        """Return when this event occurs for the first time."""
        await self._awaited.setdefault(event, asyncio.Event()).wait()

    async def finished(self, gid: str, within_s: float = 3600) -> Transaction:
        outcome = await self.client.wait(gid, within_s)
        while outcome.is_decided and not outcome.status.is_final:  # what follows a saga's steps is not done
            await asyncio.sleep(0.1)
            outcome = await self.client.wait(gid, 0)
        assert outcome.status.is_final, f"{outcome.status} after {within_s} s"
        return (await records.read(self.living.coordinator.kv, gid)).transaction


def saga(gid: str = "g", steps: int = 2, **options) -> Transaction:
    branches = [
        Branch(f"{step:02d}", {"compensate": "http://a.example/undo", "action": "http://a.example/do"}, "{}")
        for step in range(1, steps + 1)
    ]
    return Transaction(gid, "saga", Status.PREPARED, 0, 0, Options(**options), branches)


def followed_saga(gid: str = "g", instead: str | None = None, **options) -> Transaction:
    """Return a saga with two steps, and two calls that follow. `instead`: the substitute of the first."""
    transaction = saga(gid, **options)
    first = {"then": "http://a.example/tell"} | ({} if instead is None else {"instead": instead})
    transaction.branches += [Branch("03", first, "{}"), Branch("04", {"then": "http://a.example/tell"}, "{}")]
    return transaction


def saga_at(gid: str, *hosts: str, **options) -> Transaction:
    """Return a saga with a step at each of these hosts."""
    transaction = saga(gid, **options)
    transaction.branches = [
        Branch(f"{number:02d}", {"compensate": f"http://{host}/undo", "action": f"http://{host}/do"}, "{}")
        for number, host in enumerate(hosts, 1)
    ]
    return transaction


def message(gid: str = "g", **options) -> Transaction:
    branches = [Branch(f"{step:02d}", {"action": "http://a.example/do"}, "{}") for step in (1, 2)]
    query = "http://a.example/committed"
    return Transaction(gid, "msg", Status.PREPARED, 0, 0, Options(**options), branches, query_prepared=query)


def tcc(gid: str = "g", **options) -> Transaction:
    return Transaction(gid, "tcc", Status.PREPARED, 0, 0, Options(**options))


def xa(gid: str = "g", **options) -> Transaction:
    return Transaction(gid, "xa", Status.PREPARED, 0, 0, Options(**options))


def xa_branch(number: int) -> Branch:
    url = "http://a.example/pay"
    return Branch(f"{number:02d}", {"rollback": url, "commit": url})


def tcc_branch(number: int) -> Branch:
    urls = {"cancel": "http://a.example/cancel", "confirm": "http://a.example/confirm"}
    return Branch(f"{number:02d}", urls, "{}")
