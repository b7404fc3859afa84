"""The coordinator's nodes on the replicated store. Each is a process, and serves the API."""

from coordinator.api.answers import answer_error
from coordinator.api.app import Settings, api_routes
from coordinator.api.messages import Request
from coordinator.api.routes import Routes
from coordinator.errors import CoordinatorError
from coordinator.testing.cluster import UNIX_MS
from quorumlog.http import Reply
from tests.support.coordinator.replicated import ReplicatedCluster, ReplicatedNode
from tests.workflow_simulator.loop import Process, now


class Cluster(ReplicatedCluster):
    is_replaced = False
    """Whether another cluster has been restored from its backup."""

    def start_node(self, name):
        node = Node(self, name)
        node.process.context.run(node.launch)
        return node

    def clock_lag_s(self):
        """Return how far the slowest steady clock is behind the loop's clock."""
        readings = (node.deps.clock.steady.now() for node in self.nodes.values())
        return max((now() - (reading - UNIX_MS) / 1000 for reading in readings), default=0.0)


class Node(ReplicatedNode):
    def __init__(self, cluster, name):
        self.process = Process(name)
        super().__init__(cluster, name, self.process.context)
        self.believes_to_lead = True  # this only lets it become an executor
        self.connections = {}
        """For each open request: the function that receives its response, and its sender."""
        self._routes = Routes(api_routes(self.coordinator, Settings(check_url=lambda url: None)))

    @property
    def is_running(self):
        return self.process.is_running

    async def serve(self, path, body):
        """Answer a request as the HTTP server does."""
        await self.has_started.wait()
        request = Request(
            "POST",
            *path.split("?"),
            body=body.encode(),
            caller="operator",
        )
        try:
            response = await self._routes.find(request).handler(request)
        except CoordinatorError as error:
            response = answer_error(error, request)
        return Reply(response.status, response.body.decode())

    async def ask(self, request):
        raise AssertionError("the coordinator calls no participant of a workflow")
