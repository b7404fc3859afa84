"""Under faults, a generated program has the result that it has in plain Python, unless time decides that."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from quorumlog import Refused
from tests.support.plain_run import PlainRun
from tests.workflow_simulator import programs
from tests.workflow_simulator.interpreter import Interpreter
from tests.workflow_simulator.simulation import simulate

FAULTS = ["crash", "pause", "lose_messages", "deploy", "crash_node"]


class UntimedGenerator(programs.Generator):
    """Generates no race, timeout or limit of attempts, and no refusal that races with another."""

    def __init__(self, random):
        super().__init__(random)
        self._compound = [self._together, self._asyncio, self._either, self._try]
        self._simple, self._options, self._refusals = [self._sleep], 0, 0.15

    def _blocks(self, program, depth):
        refusals, self._refusals = self._refusals, 0
        blocks = super()._blocks(program, depth)
        self._refusals = refusals
        return blocks

    def body(self):
        return self._block(programs.Program("w0", "free", ""), 2, least=3)


class PlainInterpreter(Interpreter):
    def __init__(self):
        self._history = SimpleNamespace(fail=pytest.fail)

    async def _step(self, step, seen, run):
        def work():
            if step.refuses:
                raise Refused(step.name)
            return f"{step.name}-{seen:08x}"

        return await run.step(work)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(n, marks=pytest.mark.slow) for n in range(5, 60))]
)
def test_a_program_has_the_result_of_plain_python(seed):
    body = UntimedGenerator(Random(seed)).body()
    expected = asyncio.run(PlainRun().outcome(lambda run: PlainInterpreter()._block(body, 0, run)))
    found = simulate(seed, body, faults=Random(seed).sample(FAULTS, 3), cancels=(0,))
    assert found.violation is None
    assert found.outcomes == {"w0": None if expected == "rolled back" else expected}
