"""Runs a script among simulated machines, and records what happens."""

import asyncio
import logging
import os
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import SkipTest

import ngrpc
from raft.testing.check import MEMORY_FILE_SYSTEM
from tests.cluster_simulator.world.disk import JOB_S
from tests.cluster_simulator.world.loop import PROCESS, Process
from tests.cluster_simulator.world.machine import Machine
from tests.cluster_simulator.world.sockets import NetworkLoop
from tests.cluster_simulator.world.system import simulated_system

RUN_S_MAX = 900


class Event(NamedTuple):
    at_s: float
    process: str
    text: str

    def __str__(self):
        return f"{self.at_s:10.6f} {self.process:4} {self.text}"


class World(logging.Handler):
    """Also the handler of all processes' logs. A traceback in one of them fails the run."""

    def __init__(self, seed=0, trace=None):
        """`trace` is called with each event."""
        if ngrpc.WHY_GRPCIO:
            raise SkipTest(f"grpcio cannot use a simulated network: {ngrpc.WHY_GRPCIO}")
        super().__init__()
        self.seed, self.listeners = seed, [trace] if trace else []
        self.loop = NetworkLoop()
        self.network = self.loop.network
        self.clients = Process(self.loop, "", "127.0.2.1")
        """The process of the script. It is close to all machines."""
        self.client_hosts = [self.clients]
        self.machines, self.events = {}, []
        self.processes = {}
        """The main task of each process that was ever started."""
        self.root = None
        self._outcome = self.loop.create_future()

    def machine(self, name):
        if name not in self.machines:
            self.machines[name] = Machine(self, name)
        return self.machines[name]

    def add_client_host(self, name):
        """Return one more process for clients, with links of its own."""
        self.client_hosts.append(Process(self.loop, name, f"127.0.2.{len(self.client_hosts) + 1}"))
        return self.client_hosts[-1]

    def note(self, text):
        if not self._outcome.done():
            text = text.replace(f"{self.root}/", "")
            self.events.append(Event(self.loop.now_s, PROCESS.get().name, text))
            for listener in self.listeners:
                listener(self.events[-1])

    def emit(self, record):
        if PROCESS.get() and not PROCESS.get().is_dead:
            self.note(record.getMessage())
            if record.exc_info:
                self.fail(record.exc_info[1])

    def fail(self, error):
        """End the run, which then raises `error`."""
        if not self._outcome.done():
            self._outcome.set_exception(error)

    def spawn(self, work, host=None):
        """Run `work` beside the script, or on another client host. Its error fails the run."""
        task = (host or self.clients).spawn(work)
        task.add_done_callback(
            lambda _: task.cancelled() or (task.exception() and self.fail(task.exception()))
        )
        return task

    def run(self, script):
        """Run `script()`. Raises the first error of the script or of a member."""
        where = MEMORY_FILE_SYSTEM if os.access(MEMORY_FILE_SYSTEM, os.W_OK) else None
        with ExitStack() as stack:
            self.root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cluster-", dir=where)))
            stack.callback(self.loop.close)
            stack.enter_context(simulated_system(self.seed))
            stack.callback(self._clean_up)
            stack.enter_context(self._logging())
            self.clients.call_soon(self.spawn, self._main(script))
            self.loop.call_at(RUN_S_MAX, self.fail, AssertionError(f"still running after {RUN_S_MAX} s"))
            self.loop.run_until_complete(self._outcome)

    async def _main(self, script):
        await script()
        self._outcome.set_result(None)

    @contextmanager
    def _logging(self):
        root = logging.getLogger()
        level = root.level
        root.setLevel(logging.INFO)
        root.addHandler(self)
        try:
            yield
        finally:
            root.removeHandler(self)
            root.setLevel(level)

    def _clean_up(self):
        """Let all processes, even dead ones, close their real files. Their errors no longer matter."""
        self.loop.set_exception_handler(lambda *_: None)
        logging.disable()
        try:
            self.loop.run_until_complete(self.clients.spawn(self._unwind()))
        finally:
            logging.disable(logging.NOTSET)

    async def _unwind(self):
        for machine in self.machines.values():
            machine.kill()
            machine.disk.job_s = JOB_S
        for process, task in self.processes.items():
            process.is_dead = False
            process.resume()
            task.cancel()
        own = asyncio.current_task()
        for _ in range(100):
            for task in self.loop.tasks.values():
                if task is not own:
                    task.cancel()
            await asyncio.sleep(15)
            if len(self.loop.tasks) == 1:
                break
        await self.loop.shutdown_asyncgens()
        for process in self.processes:
            process.kill()
