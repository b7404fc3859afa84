"""An operator who sends events, completes failing steps, and runs workflows again from a step."""

import json
import re
from collections import defaultdict

from tests.workflow_simulator.services import PLAIN

_ASKED = ("begun", "done", "refused", "failed", "timer", "wait", "lock")


class Operator:
    """In each workflow, it either completes steps or runs them again. A result is right only for one run."""

    def __init__(self, simulation):
        self._simulation = simulation
        self._history = simulation.history
        self._random = simulation.random
        self._completes = set()

    def plan(self, amid):
        self._history.on_failure = self._note_failure
        for gid, program in self._history.programs.items():
            for name in program.events:
                amid(self.send, gid, name)
            if self._random.random() < 0.3:
                self._completes.add(gid)
            else:
                for _ in range(self._random.randint(1, 3)):
                    amid(self.rerun, gid)

    async def _act(self, gid, action, value=None):
        status = await self._simulation.operate(
            f"/v1/transactions/{gid}/{action}&reason=r", json.dumps(value)
        )
        self._simulation.counts[f"{action.partition('?')[0]} accepted"] += status == 200

    async def send(self, gid, name):
        """Race with the client, which sends the same event."""
        await self._act(gid, f"send?event={name}&dry_run=true", "only a dry run")
        self._history.sent.setdefault((gid, name), 0.0)  # so it is never judged as late
        await self._act(gid, f"send?event={name}", name)

    async def rerun(self, gid):
        if steps := [each["id"] for each in self._history.records[gid].journal if each["kind"] in _ASKED]:
            await self._act(gid, f"rerun?step={self._random.choice(steps)}")

    def _note_failure(self, call, op):
        gid = call.execution.gid
        if gid in self._completes and self._simulation.is_patched:  # other code may give it another label
            context = self._history.context.copy()  # or the operator would die with the worker
            context.run(self._simulation.later, self._random.random() / 5, self.complete, call, op)

    async def complete(self, call, op):
        gid, step_id = call.execution.gid, call.execution.step_ids[call.label]
        self._history.by_hand.add(call.step.name)
        if op == "do":
            await self._act(gid, f"done?step={step_id}/action", call.label)
        else:
            await self._act(gid, f"done?step={step_id}/compensate")


def check_reruns(history, gid, record):
    """Judge the effects of a workflow that was asked to run again. Its steps have had several labels."""
    if gid not in history.reruns or gid in history.rewound:
        return
    for entry in record.entries:
        if entry["kind"] == "refused" and entry["type"] in ("transaction", "post"):
            if not re.fullmatch(r"s\d+", entry["data"]):
                yield f"has had step {entry['id']} refused by the barrier of an earlier run"
    done = {each["data"].strip('"').partition("-")[0] for each in record.entries if each["kind"] == "done"}
    by_name = defaultdict(list)
    for effect in history.effects[gid]:
        if effect.call.step.how not in PLAIN or not effect.is_late:
            by_name[effect.call.step.name].append(effect)
    for name, effects in by_name.items():
        step, ops = effects[0].call.step, [effect.op for effect in effects]
        is_final = effects[0].call.execution.claimed["generation"] < len(record.generations) - 1
        if not step.has_undo:
            continue
        if step.how not in PLAIN and ops != (["do", "undo"] * len(ops))[: len(ops)]:
            yield f"has let {ops} through the barrier of {name}"
        if record.status == "failed" and not is_final:
            if ops[-1] != "undo":
                yield f"is rolled back, and has not undone {name}"
        elif name in done and ops[-1] != "do" and not any(each.is_late for each in history.effects[gid]):
            yield f"has recorded {name}, whose last effect is its undo"
