"""Replays every prefix of a journal, as a worker would that claimed the workflow at that point."""

import asyncio
import json
from contextvars import Context

from quorumlog._protocol.entries import FORMAT, REQUESTED_KINDS
from quorumlog.workflows import Run
from quorumlog.workflows.calls.service_client import ServiceClient
from quorumlog.workflows.execution.execution import Execution
from quorumlog.workflows.execution.state import STALL_S
from quorumlog.workflows.signals import Continued, Gone
from quorumlog.workflows.steps.branches import Branch
from quorumlog.workflows.worker.worker import _step_id_prefix
from tests.workflow_simulator.history import Observed
from tests.workflow_simulator.interpreter import LABEL, Interpreter
from tests.workflow_simulator.programs import COMMON, SPECIAL
from tests.workflow_simulator.workers import CLUSTER, SERVICE, Threads, WorkerProcess, World


def _forever(*_):
    return asyncio.get_running_loop().create_future()


class _Replay(Execution):
    """Executes no step, and is its own connection, which never answers."""

    def __init__(self, gid, entries, world):
        claimed = {"claim": 1, "appended": 0, "expiries": 0, "attention": "", "length": len(entries)}
        super().__init__(gid, claimed | {"entries": entries, "function": "run"}, self, world, 1)
        self.cluster = CLUSTER
        self.observed = Observed()
        self.labels = {}
        self.result = None
        self.problem = ""

    format = FORMAT
    command = attempt = staticmethod(_forever)

    def start(self, operation):
        pass

    def stop(self, operation, *, interrupt):
        if operation.scope.is_closed:  # as a step does that ends without an outcome
            asyncio.get_running_loop().call_soon(self.replay.give_up, operation)

    def append(self, entry):
        pass

    def perform(self, operation, inputs=None):
        timeouts = (each for each in self.replay._closing if not each.endswith("."))
        has_expired = any(each not in self.replay._closures for each in timeouts)  # since no step ends here
        if not (has_expired or operation.scope.is_closed):
            self.labels[operation.id] = LABEL.get()
        return super().perform(operation, inputs)

    async def _halt(self, error):
        self.problem = f"halts: {error!r}"
        raise Gone

    async def replay_with(self, interpreter, generation, arguments):
        async def function():
            branch = Branch(self, self.replay.root, _step_id_prefix(generation))
            try:
                self.result = await branch.run(lambda: interpreter.run(Run(branch), *arguments))
            except Continued as request:
                self.result = json.loads(request.arguments)[0]

        self.function = interpreter.run

        async def cancel_child(gid):
            await _forever()

        await self.open()
        try:
            await self.run(function, None, cancel_child)
        except Gone:
            return


async def check_replays(simulation):
    """Return the number of replays. They use the newest code."""
    history, shop = simulation.history, simulation.shop
    worker = WorkerProcess(simulation, "replays", COMMON + SPECIAL)

    async def answer(gid):
        """Only a call that the journal does not record is made in these replays."""
        record = history.records[gid]
        if not record.has_ended:
            return {"is": "busy"}
        return {"is": "ended", "status": record.status, "text": record.result, "stopped": False}

    client = worker.context.run(ServiceClient, SERVICE, None, CLUSTER, Context())
    client.connection.command = lambda gid, *_, **__: asyncio.ensure_future(answer(gid))
    client.wait = _forever
    worker.flows._worker = worker.client._clients[asyncio.get_running_loop()] = client
    interpreter, world = Interpreter(history, shop, worker.workflow), World(shop, Threads(shop))
    replays, tasks = [], []
    for gid, record in history.records.items():
        for number, generation in enumerate(record.generations):
            for length in range(1, len(generation.journal) + 1):
                replays.append((number, replay := _Replay(gid, generation.journal[:length], world)))
                tasks.append(
                    asyncio.create_task(replay.replay_with(interpreter, number, generation.arguments))
                )
    await asyncio.sleep(STALL_S - 1)
    for number, replay in replays:
        what = f"the first {replay.claimed['length']} entries of run {number} of {replay.gid}"
        for text in _differences(history, number, replay):
            history.fail("replay", f"a replay of {what} {text}")
    return len(tasks)


def _differences(history, number, replay):
    record, length = history.records[replay.gid], replay.claimed["length"]
    journal, is_rewound = record.generations[number].journal, replay.gid in history.rewound
    if replay.problem:
        yield replay.problem
    if replay.replay.position < length:
        yield f"stops at entry {replay.replay.position}, and waits for {replay.replay.blocker}"
    first = {}
    is_cancelled = any(entry["kind"] == "cancel" for entry in journal[:length])
    for position, entry in enumerate(journal):
        if (entry["kind"] == "closed" or replay.replay.patches) and position >= length:
            break  # what follows may depend on a timeout, an order or a deploy that this prefix lacks
        label = replay.labels.get(entry.get("id"))
        if entry["kind"] in REQUESTED_KINDS and first.setdefault(entry["id"], entry) is entry:
            # After a cancel, a replay does not record a call that its part of the journal lacks.
            is_unrecorded = is_cancelled and entry["kind"] == "call" and position >= length
            if entry.get("seen", 0) <= length and not (
                is_unrecorded or entry["id"] in replay.replay.operations
            ):
                yield f"does not ask for step {entry['id']}"
        if label and entry["kind"] == "done" and entry["type"] != "order" and not is_rewound:
            if entry["data"] != f'"{label}"':
                yield f"asks for {label} as step {entry['id']}, which was {entry['data']}"
    if number + 1 < len(record.generations):
        expected = str(record.generations[number + 1].arguments)
    else:
        expected = record.result if record.status == "succeed" else None
    if length == len(journal) and expected not in (None, str(replay.result)):
        yield f"ends with {replay.result} instead of {expected}"
