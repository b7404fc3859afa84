"""The coordinator's nodes. They share one log of writes, and each applies it to its own copy of the store."""

import asyncio

from coordinator.api.answers import answer_error
from coordinator.api.app import Settings, api_routes
from coordinator.api.messages import Request
from coordinator.api.routes import Routes
from coordinator.errors import CoordinatorError
from coordinator.storage.kv import KVUnavailable
from coordinator.storage.store_kv import TIMEOUT_S
from coordinator.testing import cluster
from coordinator.testing.disk import Disk
from quorumlog.http import Reply
from tests.workflow_simulator.loop import Process, now


class Cluster:
    """A restore replaces it by one with another id, which begins with the log of the backup."""

    def __init__(self, name, random, log=()):
        self.name = name
        self.random = random
        self.log = [*log]
        self.disk = Disk()
        """The committed state."""
        for write in self.log:
            self.disk.write(write)
        self.nodes = {}
        self.is_replaced = False
        self.down_until = 0.0
        """Until then there is no majority."""

    async def start_node(self, name):
        node = Node(self, name)
        await node.process.spawn(node.start())
        self.nodes[name] = node
        node.apply()
        return node

    def clock_lag_s(self):
        """Return how far the slowest steady clock is behind the loop's clock."""
        readings = (node.tools.clock.steady.now() for node in self.nodes.values())
        return max((now() - (reading - cluster.UNIX_MS) / 1000 for reading in readings), default=0.0)

    def commit(self, write):
        revision = self.disk.write(write)
        if revision is not None:
            self.log.append(write)
            for node in self.nodes.values():
                node.replicate()
        return revision


class Node(cluster.Node):
    def __init__(self, shared, name):
        view = cluster.Cluster(shared.name)
        super().__init__(view, name)
        view.leader = self  # this only lets it become an executor
        self.process = Process(name)
        self.connections = {}
        """For each open request: the function that receives its response, and its sender."""
        self.stale_until = 0.0
        """Until then it applies no write, although its own are committed."""
        self._shared = shared
        self._view = view.disk
        self._applied = 0
        self._lag_s = shared.random.choice((0, 0, 0.005, 0.05))
        self._is_applying = False
        self._routes = Routes(api_routes(self.coordinator, Settings(check_url=lambda url: None)))
        self.apply()

    async def serve(self, path, body):
        """Answer a request as the HTTP server does."""
        request = Request("POST", *path.split("?"), body=body.encode(), caller="operator")
        try:
            response = await self._routes.find(request).handler(request)
        except CoordinatorError as error:
            response = answer_error(error, path)
        return Reply(response.status, response.body.decode())

    def replicate(self):
        """Apply the log after this node's lag."""
        delay_s = max(self._lag_s, self.stale_until - now())
        if not delay_s and self.process.is_running:
            self.apply()
        elif not self._is_applying:
            self._is_applying = True
            asyncio.get_running_loop().call_later(delay_s, self.apply, context=self.process.context)

    def apply(self):
        self._is_applying = False
        for write in self._shared.log[self._applied :]:
            self._applied += 1
            self._view.write(write)

    async def ask(self, request):
        raise AssertionError("the coordinator calls no participant of a workflow")

    async def catch_up(self):
        await asyncio.sleep(0.001)
        await self._wait(lambda: max(self._shared.down_until, self.stale_until), may_be_applied=False)
        self.apply()

    async def write(self, write):
        await asyncio.sleep(self._shared.random.uniform(0.001, 0.008))
        await self._wait(lambda: self._shared.down_until, may_be_applied=True)
        revision = self._shared.commit(write)
        await self._wait(lambda: self.stale_until, may_be_applied=True)
        self.apply()
        return revision

    async def _wait(self, until, *, may_be_applied):
        deadline = now() + TIMEOUT_S
        while (end := until()) > now():
            if now() >= deadline:
                raise KVUnavailable("no majority", may_be_applied=may_be_applied)
            await asyncio.sleep(min(end, deadline) - now() + self._shared.random.uniform(0.001, 0.05))
