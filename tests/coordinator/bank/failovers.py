"""Banks that lose the commits of actions, or only their records, and an operator who answers the barriers."""

import asyncio
import json
from contextlib import suppress
from random import Random

from coordinator.errors import Conflict, NotFound, Unavailable
from coordinator.transaction import CallKey, Operator
from quorumlog._protocol.missing_records import Question, question_in
from tests.coordinator.bank import ledger

SHARE = 0.3
"""Of the compensations whose action has succeeded."""


class Failovers:
    """A bank fails over just before a compensation. No rule can notice a loss in a saga that succeeds."""

    def __init__(self, seed, cluster):
        self._random, self._cluster = Random(seed), cluster
        self._seen = set()
        self._operators = {}
        self.unforgettable = set()
        """The sagas whose compensations may be skipped, and are then made up for by the barrier's records."""
        self.answers = []

    def strike(self, bank, request):
        call = request.gid, request.branch_id
        if request.op != "compensate" or not request.is_action_done or call in self._seen:
            return
        self._seen.add(call)
        if self._random.random() >= SHARE or not (moves := [*enumerate(json.loads(request.payload))]):
            return
        with bank:
            for move, (account, amount) in moves[self._random.randrange(len(moves)) :]:
                where = "WHERE gid = ? AND branch_id = ? AND op = 'action'"
                bank.execute(f"DELETE FROM dtm_barrier {where} AND barrier_id = ?", [*call, f"{move + 1:02}"])  # noqa: S608
                if request.gid in self.unforgettable or self._random.random() < 0.5:
                    bank.execute(f"DELETE FROM effect {where} AND move = ?", [*call, move])  # noqa: S608
                    bank.execute("UPDATE account SET balance = balance - ? WHERE id = ?", [amount, account])

    def notice(self, bank, request, response):
        """If a response is a new question, look at the bank's data, and answer."""
        if (asked := question_in(response)) and asked not in self._operators:
            action = ledger.Effect(request.gid, request.branch_id, "action", int(asked[:2]) - 1)
            answer = "run" if ledger.effects(bank)[action] else "skip"
            answering = self._answer(request.gid, Question(request.branch_id, asked), answer)
            self._operators[asked] = asyncio.create_task(answering)

    async def _answer(self, gid, question, answer):
        while True:
            await asyncio.sleep(self._random.uniform(0, 3))
            coordinator = self._cluster.any_node().coordinator
            with suppress(Conflict, NotFound, Unavailable, TimeoutError):
                async with asyncio.timeout(8):
                    if (await coordinator.existing(gid)).is_done(CallKey(question.step, "compensate")):
                        return
                    await coordinator.answer(gid, question, answer, Operator("somebody", "checked"))
                    self.answers.append(answer)
                    return

    async def close(self):
        for operator in self._operators.values():
            operator.result() if operator.done() else operator.cancel()
        await asyncio.gather(*self._operators.values(), return_exceptions=True)
