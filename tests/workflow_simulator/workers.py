"""The workers: the real engine, with simulated threads and a network that loses, delays and duplicates."""

import asyncio
from collections import Counter
from concurrent.futures import Future
from contextvars import copy_context

from coordinator.testing.cluster import UNIX_MS
from quorumlog import OutcomeUnknown, Unavailable, WorkflowClient
from quorumlog.http import Reply
from quorumlog.nodes import Node
from quorumlog.tls import TlsFiles
from quorumlog.workflows import Workflows
from quorumlog.workflows.execution.attempts import Attempts
from quorumlog.workflows.execution.execution import Execution
from quorumlog.workflows.execution.state import CALLER
from quorumlog.workflows.journal.connection import HttpTransport
from quorumlog.workflows.runtime.environment import RealEnvironment, StepThreads
from tests.workflow_simulator.history import Observed
from tests.workflow_simulator.interpreter import LABEL, Interpreter
from tests.workflow_simulator.loop import PROCESS, Process, now
from tests.workflow_simulator.programs import LIMITED, SPECIAL

SERVICE = "shop"
CLUSTER = "http://cluster"
PATIENCE_S = 2.0


class ClientProcess(Process):
    """A process that has only a client, and no lease."""

    def __init__(self, simulation, name):
        super().__init__(name)
        self.simulation = simulation
        self.functions = ()
        self.is_open = True
        self.lossy_until = self.cut_off_until = 0.0
        self.client = WorkflowClient(SERVICE, CLUSTER)
        self.client._transport = self._transport()

    def _transport(self):
        urls = [f"http://{name}" for name in self.simulation.node_names]
        urls = self.simulation.random.sample(urls, len(urls))
        transport = HttpTransport(urls, "", PATIENCE_S, TlsFiles())
        for nodes in (transport._requests, transport._heartbeats):
            nodes._http = nodes._io = Network(self)
            nodes._router = Router(urls)
        return transport

    def workflow(self, gid):
        return ByName(self.client, self.simulation.history.programs[gid].function)


class ByName:
    """A function that is called through a client, with the methods of a `Workflow`."""

    def __init__(self, client, name):
        self._client = client
        self._name = name

    async def run(self, gid):
        return await self._client.run(self._name, gid)

    async def start(self, gid):
        return await self._client.start(self._name, gid)

    def __getattr__(self, method):
        return getattr(self.__dict__.get("_client"), method)


class WorkerProcess(ClientProcess):
    def __init__(self, simulation, name, functions, changed=()):
        """`changed` names the steps in which its code differs."""
        super().__init__(simulation, name)
        self.functions = functions
        self.is_patched = simulation.is_patched
        history = simulation.history
        self.may_halt = bool({*changed} - history.harmless) or history.has_mistake or not self.is_patched
        """Whether it may meet journals that its code cannot replay."""
        self.is_open = False
        self.may_lose_claims = False
        """Whether it has stood still, died or been cut off. Nothing else may take a workflow from it."""
        self.threads = Threads(simulation.shop)
        self.flows = Workflows(SERVICE, CLUSTER, patience_s=PATIENCE_S, attempts_max=2, **simulation.settings)
        interpreter = Interpreter(
            history, simulation.shop, self.workflow, changed, is_patched=self.is_patched
        )
        self._workflows = {name: self._define(name, interpreter) for name in functions}

    def _define(self, name, interpreter):
        async def function(run, start=0, seen=0):
            return await interpreter.run(run, start, seen)

        function.__name__ = name
        return self.flows.workflow(at_once=self.simulation.at_once * (name == LIMITED), suspend=True)(
            function
        )

    def workflow(self, gid, parent=None):
        """A parent uses the client for a function that some of its workers lack, so that all do the same."""
        programs = self.simulation.history.programs
        function = programs[gid].function
        is_foreign = parent and (function in SPECIAL) != (programs[parent].function in SPECIAL)
        return (
            super().workflow(gid)
            if is_foreign or function not in self.functions
            else self._workflows[function]
        )

    async def open(self):
        while not self.is_open:
            try:
                await self.flows.open(self._transport(), World(self.simulation.shop, self.threads))
                self.is_open = True
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(0.5)

    async def close(self):
        self.is_open = False
        await self.flows.close()
        self.kill()

    def kill(self):
        self.is_open, self.may_lose_claims = False, True
        super().kill()


class Router:
    """Tries failed nodes last. The real one has threads, and shares its state with the whole real process."""

    def __init__(self, urls):
        self._nodes = [*map(Node, urls)]

    def nodes(self):
        return self._nodes

    def first(self):
        return self._nodes[0]

    def prefer(self, node):
        self._nodes.sort(key=node.__ne__)

    def note_failure(self, node):
        self._nodes.sort(key=node.__eq__)

    def note_success(self, node, took_s):
        pass

    def should_fail_over(self, node):
        return False


class Network:
    """The HTTP client and the clock of one process."""

    now = staticmethod(now)
    sleep = staticmethod(asyncio.sleep)

    def __init__(self, worker):
        self._worker = worker
        self._random = worker.simulation.random

    async def disconnect(self, url, address):
        pass

    async def request(self, method, url, *, timeout_s, body, **_):
        name, _, path = url.removeprefix("http://").partition("/")
        loop, node = asyncio.get_running_loop(), self._worker.simulation.cluster.nodes.get(name)
        if node is None or node.process.died.done():
            await asyncio.sleep(0.001)
            return Reply(0, "connection refused", was_sent=False, is_unreachable=True)
        reply = loop.create_future()

        def receive(response):
            if not reply.done():
                reply.set_result(response)

        async def serve():
            self._transmit(self._worker, receive, await node.serve(f"/{path}", body))

        self._transmit(node.process, lambda: loop.create_task(serve()))
        timeout = loop.call_later(timeout_s, receive, Reply(0, "timed out"))
        node.connections[receive] = self._worker
        try:
            return await reply
        finally:
            timeout.cancel()
            del node.connections[receive]

    def _transmit(self, receiver, deliver, *arguments):
        random, delays_s = self._random, [self._random.uniform(0.0005, 0.004)]
        if now() < self._worker.cut_off_until:
            return
        if now() < self._worker.lossy_until:
            late_s = random.uniform(0, 3)
            delays_s = random.choice((delays_s, delays_s, [late_s], [late_s / 10], [*delays_s, late_s], None))
            if delays_s is None:  # the connection breaks
                return self._reset(deliver, arguments)
        for delay_s in delays_s:
            asyncio.get_running_loop().call_later(delay_s, deliver, *arguments, context=receiver.context)

    def _reset(self, deliver, arguments):
        if arguments:
            loop = asyncio.get_running_loop()
            loop.call_later(0.01, deliver, Reply(0, "connection reset"), context=self._worker.context)

    async def close(self):
        pass


class World(RealEnvironment):
    def __init__(self, shop, threads):
        self.threads = threads
        self.post = shop.post

    def unix_ms(self):
        return UNIX_MS + round(now() * 1000)

    async def close(self):
        pass


class Threads(StepThreads):
    """A thread is two timers, which nothing cancels: one calls the function, and one reports its outcome."""

    def __init__(self, shop):
        super().__init__()
        self._shop = shop
        self.running = Counter()
        """How many there are for each workflow and step id."""

    def submit(self, function):
        """Serve as the executor of an async step."""
        return self._submit(None, function)

    def _submit(self, step, function):
        loop, ended = asyncio.get_running_loop(), Future()
        ended.set_running_or_notify_cancel()
        caller = CALLER.get()
        is_step = isinstance(caller, Attempts)  # or it is the look-up of a barrier after a restore
        key = caller.execution.gid, caller.operation.id if is_step else None
        self.running[key] += 1
        ended.add_done_callback(lambda _: self.running.subtract([key]))

        def call():
            try:
                loop.call_later(self._shop.duration_s(), ended.set_result, function())
            except Exception as error:
                loop.call_later(self._shop.duration_s(), ended.set_exception, error)

        hang_s = self._shop.hang_s() if is_step and caller.timeout else 0
        loop.call_later(self._shop.duration_s() + hang_s, call, context=copy_context())
        return ended


class CheckedExecution(Execution):
    """Checks each attempt of a step before it begins."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.process = PROCESS.get()
        self.observed = Observed()
        self.step_ids = {}
        """For each label that it has attempted."""
        self.process.simulation.history.observed[self.gid, self.claimed["claim"]] = self.observed

    def suspend(self):
        history = self.process.simulation.history
        history.note(f"{self.process.name} asks to suspend {self.gid}")
        history.suspending.pop(self.gid, asyncio.Event()).set()
        super().suspend()

    def attempt(self, attempts, action):
        history, operation = self.process.simulation.history, attempts.operation
        label = operation.context.get(LABEL) if operation.entry.type != "order" else ""
        what = f"{self.gid} {'undo' if attempts.is_undo else 'step'} {operation.id} {label or ''}"
        history.note(f"{what} begins on {self.process.name}")
        if self.journal.is_closed:
            history.fail("lost", f"{what} begins, although its worker knows that it has lost the workflow")
        if self.replay.rollback is not None and not (attempts.is_undo or attempts.is_late):
            history.fail("cancel", f"{what} begins, although its worker knows of the rollback")
        if attempts.is_undo and self.process.threads.running[self.gid, operation.id]:
            history.fail("overdue", f"{what} begins, although a thread of its worker still runs the step")
        self.step_ids[label] = operation.id
        run = sum(claim < self.claimed["claim"] for claim in history.reruns.get(self.gid, ()))
        first = history.labels.setdefault((self.gid, operation.id, self.process.is_patched, run), label)
        if first != label and self.gid not in history.rewound:
            history.fail("replay", f"{what} was {first} before")
        return action()
