"""One run, which its seed determines.

Clients start a few workflows, send their events and messages, and cancel some, while faults strike. Once
those are repaired, every workflow must end, or need attention for a reason that the operator can remove. Then
the history is judged, and the journals are replayed.
"""

import asyncio
import gc
import logging
import random
import traceback
from collections import Counter
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from coordinator.reasons import Reason
from coordinator.storage import keys
from coordinator.testing.cluster import Disk
from quorumlog._protocol import missing_records
from quorumlog._protocol.holds import DIFFERS
from quorumlog._protocol.machine import EXPIRIES_MAX
from quorumlog.workflows.journal import connection
from quorumlog.workflows.worker import suspension
from quorumlog.workflows.worker.worker import Worker
from tests.workflow_simulator import checks, programs
from tests.workflow_simulator.actions import Operator
from tests.workflow_simulator.clients import Clients
from tests.workflow_simulator.cluster import Cluster
from tests.workflow_simulator.faults import Faults
from tests.workflow_simulator.history import History, Violation
from tests.workflow_simulator.loop import PROCESS, ProcessLoop, end_all, now, report_unretrieved_exceptions
from tests.workflow_simulator.outbox import Outbox, RelayProcess
from tests.workflow_simulator.replays import check_replays
from tests.workflow_simulator.services import Shop
from tests.workflow_simulator.workers import CheckedExecution, ClientProcess, WorkerProcess

SWEEP_S = 0.02
"""Replaces the interval at which workers look for workflows to suspend, since the waits here are short."""
END_S = 90.0
"""By then, everything must have ended."""


class Result(NamedTuple):
    violation: Violation | None
    programs: list
    trace: list
    counts: Counter
    outcomes: dict

    def lines(self):
        for program in self.programs:
            yield from programs.lines(program)
        for time_s, text in self.trace:
            yield f"{time_s:7.3f} {text}"


def simulate(seed, body=None, **conditions):
    """With `body`, the only workflow executes those statements. `conditions` are those of a Simulation."""
    simulation = Simulation(seed, body, **conditions)
    with simulation.isolated(), asyncio.Runner(loop_factory=ProcessLoop) as runner:
        runner.run(simulation.run())
    history = simulation.history
    return Result(
        history.violation, [*history.programs.values()], history.trace, simulation.counts, history.outcomes
    )


class Simulation(logging.Handler):
    def __init__(self, seed, body=None, with_actions=False, faults=None, cancels=(0, 0.3, 0.6), starts_s=0.1):
        """`with_actions` adds those of an operator. `faults` names the faults, in place of random ones. The
        share of the workflows that are cancelled is one of `cancels`. All start within `starts_s`."""
        super().__init__(logging.ERROR)
        self.seed = seed
        self._with_actions, self._faults, self._cancels = with_actions, faults, cancels
        self.random = random.Random(seed)
        self.history = History(programs.only(body) if body else programs.Generator(self.random).generate())
        self.is_patched = "Patched" not in repr(self.history.programs)
        """Whether new workers have the code with the patches, if there are any."""
        self.settings = self.random.choice(({}, {"suspend_after_s": 0.02}, {"suspend_after_s": 0.1}))
        self.at_once = self.random.choice((1, 1, 2))
        self.node_names = ["n1", "n2"]
        self.workers = []
        self.worker_ids = {}
        self.counts = Counter()
        self._processes = []
        self._tasks = []
        self._lacks_a_function = False
        """Whether a function gets its first worker only when a workflow needs attention for that."""
        self.outbox = Outbox(self)
        self.clients = Clients(self, starts_s)

    @contextmanager
    def isolated(self):
        """Make the run depend on its seed alone, and take errors in the log as violations."""
        state, root = random.getstate(), logging.getLogger()
        random.seed(self.seed)
        gc.disable()
        logging.disable(logging.WARNING)
        try:
            with (
                patch.object(root, "handlers", [self]),
                patch.object(connection, "_new_worker_id", self._new_worker_id),
                patch.object(missing_records, "secrets", SimpleNamespace(token_hex=self._token_hex)),
                patch.object(suspension, "SWEEP_S", SWEEP_S),
                patch.object(Worker, "execution_class", CheckedExecution),
                self.outbox.isolated(),
            ):
                yield
        finally:
            logging.disable(logging.NOTSET)
            gc.enable()
            random.setstate(state)

    def _new_worker_id(self):
        worker = PROCESS.get()
        self.worker_ids[name := f"{worker.name}.{len(self.worker_ids)}"] = worker
        return name

    def _token_hex(self, size):
        return self.random.randbytes(size).hex()

    def emit(self, record):
        """An error was logged, also by asyncio for an exception that nobody has retrieved."""
        text = record.getMessage()
        is_held = "tx release" in text and self.counts["restore"]
        is_held = is_held or (Reason(text).question and self.counts["lose_commit"])
        if not (is_held or (getattr(PROCESS.get(), "may_halt", False) and "nondeterminism" in text)):
            lines = traceback.format_exception(record.exc_info[1]) if record.exc_info else []
            self.history.fail("error", "\n".join((text, "".join(lines))).strip())

    # --- the phases -----------------------------------------------------------------------------------------

    async def run(self):
        history = self.history
        self.shop = Shop(history, self.random)
        try:
            self._start_cluster(Cluster("first", self.random, context=history.context))
            self._start_processes()
            self._plan()
            await self._wait_for_the_end()
            self.counts["virtual seconds"] += now()
            report_unretrieved_exceptions()
            checks.check_end(history)
            await self._end_tasks()
            if history.violation is None and not history.has_mistake:
                history.is_closed = False
                self.counts["replays"] += await check_replays(self)
        finally:
            await self._end_tasks()
            self.shop.close()
        for record in history.records.values():
            self.counts["continued"] += len(record.generations) - 1
            self.counts.update({record.status or "never begun": 1, "entries": len(record.entries)})

    async def _end_tasks(self):
        self.history.is_closed = True
        await end_all(self._processes)

    def _plan(self):
        self.clients.plan()
        cancels = self.random.choice(self._cancels)
        for gid in self.history.programs:
            if self.random.random() < cancels:
                self._amid(self.clients.cancel, gid)
        for fault in Faults(self).choose(self._faults):
            self._amid(fault)
        if self._with_actions:
            Operator(self).plan(self._amid)

    def _amid(self, function, *arguments):
        """Call a function just after a random event, so that it strikes while something is going on."""

        def trigger():
            self.counts[function.__name__] += 1
            self.later(self.random.choice((0, 0.005, 0.1)) * self.random.random(), function, *arguments)

        size = sum(repr(program).count("(") for program in self.history.programs.values())
        self.history.triggers[8 + self.random.randrange(2 * size)].append(trigger)

    def later(self, delay_s, function, *arguments):
        async def call():
            await asyncio.sleep(delay_s)
            await function(*arguments)

        self._tasks.append(asyncio.create_task(call()))

    async def _wait_for_the_end(self):
        history = self.history
        while history.violation is None:
            await asyncio.sleep(0.25)
            for task in self._tasks:
                if task.done():
                    task.result()
            unfinished = {gid: record for gid, record in history.records.items() if record.run}
            if not unfinished and all(task.done() for task in self._tasks):
                break
            if now() > END_S:
                history.fail("hangs", f"{', '.join(unfinished) or 'a client'} has not ended")
            for gid, record in unfinished.items():
                if record.attention:
                    await self._attend(gid, record.attention)
        history.triggers.clear()
        history.on_failure = lambda call, op: None
        await asyncio.sleep(0.4)  # for effects that come too late

    async def _attend(self, gid, attention):
        """Do what the operator is asked to do, if there is a reason for that."""
        if "go on without a slot" in attention:
            await self.operate(f"/v1/transactions/{gid}/retry")
        elif "waits for a slot" in attention:
            self.counts["deadlocks"] += 1
            await self.operate(f"/v1/transactions/{self.history.programs[gid].parent}/rollback")
        elif "deadlock" in attention and any(each.parent for each in self.history.programs.values()):
            self.counts["deadlocks"] += 1
            await self.operate(f"/v1/transactions/{gid}/rollback")
        elif "no running worker" in attention and self._lacks_a_function:
            if all(worker.functions == programs.COMMON for worker in self.workers):
                self.counts["unserved"] += 1
                self.start_worker(programs.SPECIAL)
        elif "workers in a row" in attention and self.history.records[gid].claims >= EXPIRIES_MAX:
            await self.operate(f"/v1/transactions/{gid}/retry")
        elif "tx release" in attention and self.counts["restore"]:
            self.counts["held"] += 1
            self.history.held.discard(gid)
            await self.operate(f"/v1/transactions/{gid}/release?reason=checked")
        elif (question := Reason(attention).question) and self.counts["lose_commit"]:
            await self._answer(gid, question)
        elif DIFFERS in attention and self.history.has_mistake:
            self.counts["mistakes"] += 1
            is_aborting = self.history.records[gid].status == "aborting"  # a cancel has met the halt
            await self.operate(f"/v1/transactions/{gid}/{'retry' if is_aborting else 'rollback'}")
        elif not ("failures in a row" in attention or "nondeterminism" in attention):
            self.history.fail("attention", f"{gid}: {attention}")

    async def _answer(self, gid, question):
        """Tell a barrier that has no record of a step what the shop's data says."""
        journal = self.history.records[gid].journal
        [label] = (
            each["data"] for each in journal if (each["kind"], each.get("id")) == ("done", question.step)
        )
        answer = "skip" if label.strip('"').partition("-")[0] in self.history.lost else "run"
        query = f"step={question.step}&question={question.id}&answer={answer}&reason=checked"
        self.counts[f"answered {answer}"] += (
            await self.operate(f"/v1/transactions/{gid}/answer?{query}") == 200
        )

    # --- the processes --------------------------------------------------------------------------------------

    def _start_cluster(self, cluster):
        cluster.counts = self.counts
        cluster.disk.followers.append((keys.PREFIX, partial(self._receive, cluster), ()))
        for name in self.node_names:
            self.start_node(cluster, name)
        self.cluster = cluster

    def _receive(self, cluster, changes):
        # Dead nodes run again while their tasks are cancelled, and their writes may arrive late.
        if self.history.is_closed or cluster.is_replaced:
            return
        self.history.clock_lag_s = max(self.history.clock_lag_s, cluster.clock_lag_s())
        for gid, before in self.history.receive(changes).items():
            checks.check_write(self, gid, before)
            run = self.history.records[gid].run
            self.counts["suspended"] += bool(run and run.is_suspended and before.process)

    def start_node(self, cluster, name):
        self.history.note(f"{name} starts")
        if len(cluster.nodes) == len(self.node_names):
            self.history.restarts.append(now())
        self._processes.append(cluster.start_node(name).process)

    def _start_processes(self):
        self.web = ClientProcess(self, "web")
        self._processes.append(self.web)
        both = programs.COMMON + programs.SPECIAL
        sets = [both] * 3
        if any(each.function in programs.SPECIAL for each in self.history.programs.values()):
            self._lacks_a_function = self.random.random() < 0.1
            second = self.random.choice((programs.SPECIAL, both))
            sets = [programs.COMMON] * 3 if self._lacks_a_function else [programs.COMMON, second, both]
        for functions in sets[: self.random.choice((2, 2, 3))]:
            self.start_worker(functions)
        self.outbox.open()

    def start_relay(self):
        if not self.history.is_closed:
            relay = RelayProcess(self, f"r{sum(type(each) is RelayProcess for each in self._processes) + 1}")
            self._processes.append(relay)
            relay.spawn(relay.run())

    def start_worker(self, functions, changed=()):
        worker = WorkerProcess(self, f"p{len(self.workers) + 1}", functions, changed)
        self.history.note(f"{worker.name} starts" + f", with other code for {changed}" * bool(changed))
        self.workers.append(worker)
        self._processes.append(worker)
        worker.spawn(worker.open())
        return worker

    def restore(self, backup, taken_s):
        """Start a new cluster from a backup. What was acknowledged after that was taken does not count."""
        history = self.history
        cluster = Cluster("restored", self.random, backup, history.context)
        known = [gid for gid, record in history.records.items() if record.status]
        history.note("the backup is restored")
        history.records.clear()
        history.tokens.clear()
        history.is_closed = True  # the trace has these entries already
        disk = Disk()
        disk.followers.append((keys.PREFIX, history.receive, ()))
        for write in backup:
            disk.write(write)
        history.is_closed = False
        history.rewound = {gid for gid in known if not history.records[gid].has_ended}
        history.held = {gid for gid in known if history.records[gid].status == "submitted"}
        history.accepted = {key: at for key, at in history.accepted.items() if at < taken_s}
        history.cancelled = {gid: at for gid, at in history.cancelled.items() if at < taken_s}
        history.outcomes = {gid: each for gid, each in history.outcomes.items() if gid not in history.rewound}
        for worker in self.workers:
            worker.may_lose_claims = True
        self._start_cluster(cluster)
        self.outbox.gids.clear()  # a message there would hold up a new start of a workflow that was lost
        self.clients.plan()

    async def operate(self, path, body=""):
        """Send an operator's request, and return its status; 0 if the node has died."""
        self.history.note(f"the operator posts {path}")
        node = self.random.choice([*self.cluster.nodes.values()])
        task = node.process.spawn(node.serve(path, body))
        await asyncio.wait([task, node.process.died], return_when=asyncio.FIRST_COMPLETED)
        return task.result().status if task.done() else 0
