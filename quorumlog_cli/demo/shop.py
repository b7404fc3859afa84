"""An in-process shop with three services and a three-node coordinator, one of which fails.

The coordinator and the services' barriers are quorumlog's own. Time, the network and the shared store are
simulated, as are XA's locks, since SQLite has no prepared transactions.
"""

import asyncio
import sqlite3
from typing import Final, Literal, NamedTuple

from coordinator.coordinator import Coordinator
from coordinator.participants.protocol import Answer, Request
from coordinator.testing import cluster
from coordinator.transaction import Result
from quorumlog.barrier import Barrier, create_table
from quorumlog_cli.demo.commit_protocols import Fault

SERVICES: Final = ("order", "stock", "payment")
CALL_S: Final = {"order": 0.01, "stock": 0.02, "payment": 0.03}
"""The latency of a call to each service. Concurrent calls therefore reach the order service first."""
ELECTION_S: Final = 2.0
"""The time it takes to elect a new leader."""

Progress = Literal["nothing", "locked", "reserved", "done", "undone"]
"""A service's progress on the order. `nothing` means that it was never called."""

_PROGRESS_AFTER: Final[dict[str, Progress]] = {
    "prepare": "locked",
    "commit": "done",
    "rollback": "undone",
    "try": "reserved",
    "confirm": "done",
    "cancel": "undone",
    "action": "done",
    "compensate": "undone",
    "msg": "done",
}
"""The state in which each operation leaves a service."""

Outage = Literal["", "down", "cut off"]


class Part(NamedTuple):
    """A service's progress on the order (`has`) and its outage, if any (`trouble`). Both are JSON keys."""

    has: Progress
    trouble: Outage


class Service:
    """A service whose database survives a crash of its process."""

    def __init__(self) -> None:
        self._database = sqlite3.connect(":memory:")
        create_table(self._database)
        self._database.execute("CREATE TABLE part (has TEXT)")
        self._database.execute("INSERT INTO part VALUES ('nothing')")
        self._database.commit()

    def close(self) -> None:
        self._database.close()

    def progress(self) -> Progress:
        progress: Progress = self._database.execute("SELECT has FROM part").fetchone()[0]
        return progress

    def execute(self, gid: str, model: str, branch_id: str, op: str) -> None:
        """Execute an operation. The barrier makes it idempotent."""

        def work(cursor: sqlite3.Cursor) -> None:
            cursor.execute("UPDATE part SET has = ?", (_PROGRESS_AFTER[op],))

        # For the barrier, the first phase of XA is an action.
        Barrier(gid, model, branch_id, "action" if op == "prepare" else op).call(self._database, work)

    def has_committed(self, gid: str) -> bool:
        """Answer the coordinator's check-back: return whether the message's local transaction committed."""
        return Barrier(gid, "msg", "00", "msg").was_committed(self._database)


class Shop(cluster.Cluster):
    """The services and the coordinator nodes, as an async context manager.

    The fault starts after `fault.after` service operations. It affects either a service or the coordinator
    node that calls the services.
    """

    def __init__(self, fault: Fault) -> None:
        super().__init__()
        self._fault = fault
        self._operations = 0
        self.unreachable = ""
        """The name of the unreachable service or node."""
        self.at_fault: tuple[Part, ...] = ()
        """The states of the services when the fault began."""
        self._services = {name: Service() for name in SERVICES}
        self._nodes: list[Node] = []

    async def __aenter__(self) -> Shop:
        self._nodes = [await Node(self, name).start() for name in ("n1", "n2", "n3")]
        self.leader = self._nodes[0]
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self._nodes:
            await node.stop()
        for service in self._services.values():
            service.close()

    @property
    def coordinator(self) -> Coordinator:
        """The coordinator of the first reachable node, since clients fail over to the next node."""
        return next(node.coordinator for node in self._nodes if node.name != self.unreachable)

    def snapshot(self) -> tuple[Part, ...]:
        outage: Outage = "down" if self._fault.kind == "crash" else "cut off"
        return tuple(
            Part(service.progress(), outage if name == self.unreachable else "")
            for name, service in self._services.items()
        )

    async def ask(
        self, name: str, gid: str, model: str, branch_id: str, op: str, *, by: str = "client"
    ) -> Result:
        """Simulate a call to the service `name` from the client or coordinator node named `by`."""
        await asyncio.sleep(CALL_S[name])
        if self.unreachable in (name, by):
            return Result.UNREACHABLE
        if op == "msg":
            return Result.DONE if self._services[name].has_committed(gid) else Result.REFUSED
        self.execute(name, gid, model, branch_id, op)
        return Result.UNREACHABLE if self.unreachable in (name, by) else Result.DONE

    def execute(self, name: str, gid: str, model: str, branch_id: str, op: str) -> None:
        """Execute an operation on a service. The fault may start before the response arrives."""
        self._services[name].execute(gid, model, branch_id, op)
        self._operations += 1
        if self._operations == self._fault.after:
            self.begin_fault()

    def begin_fault(self) -> None:
        if self.at_fault:
            return
        self.unreachable = self._fault.node
        if self.unreachable not in self._services:
            executor = self._nodes[0]
            self.unreachable = executor.name
            if self._fault.kind == "crash":
                executor.kill()
            executor.is_cut_off = True
            asyncio.get_running_loop().call_later(ELECTION_S, self._elect)
        self.at_fault = self.snapshot()

    def _elect(self) -> None:
        self.leader = self._nodes[1]

    async def repair(self) -> None:
        self.unreachable = ""
        self._nodes[0].is_cut_off = False
        if self._nodes[0].is_dead:
            self._nodes[0] = await Node(self, "n1").start()


class Node(cluster.Node):
    def __init__(self, shop: Shop, name: str) -> None:
        super().__init__(shop, name)
        self._shop = shop

    async def ask(self, request: Request) -> Answer:
        name = request.url.removeprefix("http://")
        call = (name, request.gid, request.trans_type, request.branch_id, request.op)
        result = await self._shop.ask(*call, by=self.name)
        if result is Result.UNREACHABLE:
            return Answer(result, None, f"{name} does not answer", 10, "")
        return Answer(result, 200 if result is Result.DONE else 409, "", 10, "")
