"""Replays every prefix of a journal, as a worker would that claimed the workflow at that point."""

import asyncio
import json

from quorumlog import RolledBack
from quorumlog.workflows import Run
from quorumlog.workflows.branches import Branch
from quorumlog.workflows.entries import ASKED_KINDS
from quorumlog.workflows.execution import STALL_S, Execution
from quorumlog.workflows.signals import Gone
from tests.workflow_simulator.interpreter import LABEL, Interpreter
from tests.workflow_simulator.workers import World


def _forever(*_):
    return asyncio.get_running_loop().create_future()


class _Replay(Execution):
    """Executes no step, and is its own connection, which never answers."""

    def __init__(self, gid, entries, world):
        claimed = {"claim": 1, "appended": 0, "expiries": 0, "attention": "", "length": len(entries)}
        super().__init__(gid, claimed | {"entries": entries}, self, world, 1)
        self.labels = {}
        self.result = None
        self.problem = ""

    command = staticmethod(_forever)

    def start(self, operation):
        pass

    def stop(self, operation, *, interrupt):
        if operation.scope.is_closed:  # as a step does that ends without an outcome
            asyncio.get_running_loop().call_soon(self.replay.give_up, operation)

    def append(self, entry):
        pass

    def perform(self, operation):
        timeouts = (each for each in self.replay._closing if not each.endswith("."))
        has_expired = any(each not in self.replay._closures for each in timeouts)  # since no step ends here
        if not (has_expired or operation.scope.is_closed):
            self.labels[operation.id] = LABEL.get()
        return super().perform(operation)

    async def _halt(self, error):
        self.problem = f"halts: {error!r}"
        raise Gone

    async def replay_with(self, interpreter):
        async def function():
            branch = Branch(self, self.replay.root)
            self.result = await branch.run(lambda: interpreter.run(Run(branch)))

        async def cancel_child(gid):
            await _forever()

        await self.open()
        try:
            await self.run(function, None, cancel_child)
        except Gone:
            return


async def check_replays(history, shop):
    """Return the number of replays."""

    async def run_child(gid):
        record = history.records[gid]
        if record.status == "failed":
            raise RolledBack(gid, "")
        return json.loads(record.result) if record.status else await _forever()

    interpreter, world = Interpreter(history, shop, run_child), World(shop)
    replays = [
        (record, _Replay(gid, record.journal[:length], world))
        for gid, record in history.records.items()
        for length in range(1, len(record.journal) + 1)
    ]
    tasks = [asyncio.create_task(replay.replay_with(interpreter)) for _, replay in replays]
    await asyncio.sleep(STALL_S - 1)
    for record, replay in replays:
        length = replay.claimed["length"]
        for text in _differences(record, replay, length, is_rewound=replay.gid in history.rewound):
            history.fail("replay", f"a replay of the first {length} entries of {replay.gid} {text}")
    return len(tasks)


def _differences(record, replay, length, *, is_rewound):
    if replay.problem:
        yield replay.problem
    if replay.replay.position < length:
        yield f"stops at entry {replay.replay.position}, and waits for {replay.replay.blocker}"
    first = {}
    for position, entry in enumerate(record.journal):
        if entry["kind"] == "closed" and position >= length:
            break  # what follows may depend on a timeout or an order that this prefix does not determine
        label = replay.labels.get(entry.get("id"))
        if entry["kind"] in ASKED_KINDS and first.setdefault(entry["id"], entry) is entry:
            if entry.get("seen", 0) <= length and entry["id"] not in replay.replay.operations:
                yield f"does not ask for step {entry['id']}"
        if label and entry["kind"] == "done" and entry["type"] != "order" and not is_rewound:
            if entry["data"] != f'"{label}"':
                yield f"asks for {label} as step {entry['id']}, which was {entry['data']}"
    if length == len(record.journal) and record.status == "succeed" and str(replay.result) != record.result:
        yield f"returns {replay.result} instead of {record.result}"
