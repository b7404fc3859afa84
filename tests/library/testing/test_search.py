"""Which runs a test of a workflow makes, how long they take, and what it says of them."""

import asyncio
import io
import random
from contextlib import nullcontext

import pydantic
import pytest

from quorumlog import Refused, Run, SyncRun, SyncWorkflows, Workflows, testing
from quorumlog._text import progress
from quorumlog.testing import io_loop, search

flows = Workflows("shop")
other_flows = Workflows("warehouse")


def note() -> None:
    pass


def other() -> None:
    pass


def passes(outcome: testing.Outcome) -> None:
    pass


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "throw",
    [lambda: random.random() < 0.1, lambda: random.random() < 0.9, lambda: random.choice([False, True])],
)
def test_a_branch_on_a_random_number_diverges_on_replay(throw) -> None:
    async def decides(run: Run) -> None:
        await run.step(note if throw() else other)

    with pytest.raises(AssertionError, match=r"It reads random\.\w+\(\) outside a step"):
        testing.everywhere(Workflows("shop").workflow(decides), check=passes)


@flows.workflow
async def reminds(run: Run) -> None:
    try:
        await run.event("paid", timeout_s=365 * 86_400)
    except TimeoutError:
        await run.sleep(365 * 86_400)


def test_a_workflow_may_wait_for_years() -> None:
    assert testing.everywhere(reminds, check=passes) == 11  # two timers, a wait, two suspensions, the end


@flows.workflow
async def asks_again_and_again(run: Run) -> None:
    while True:  # noqa: ASYNC110
        await asyncio.sleep(1)


def test_a_workflow_that_waits_in_a_loop_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_loop, "ITERATIONS_MAX", 1_000)
    with pytest.raises(RuntimeError, match="it keeps polling for something that never happens"):
        testing.everywhere(asks_again_and_again, check=passes)


@flows.workflow
async def uses_threads(run: Run) -> None:
    await run.step(asyncio.to_thread, note)


def test_a_step_may_use_threads() -> None:
    assert testing.everywhere(uses_threads, check=passes) > 10


made: dict[str, int] = {}


def make(name: str) -> str:
    made[name] = 1  # idempotent
    return name


def check_made(outcome: testing.Outcome) -> None:
    assert outcome.rolled_back or (outcome.result, made) == ("parcel", {"parcel": 1})


@flows.workflow
async def pack(run: Run, name: str) -> str:
    await run.sleep(86_400)
    return await run.step(make, name)


async def have_packed(name: str) -> str:
    return await pack.run("packing", name)


@flows.workflow
async def packs_in_a_step(run: Run) -> str:
    return await run.step(have_packed, "parcel")


@flows.workflow
async def packs_itself(run: Run) -> str:
    return await pack.run("packing", "parcel")


plain_flows = SyncWorkflows("plain shop")


@plain_flows.workflow
def plain_pack(run: SyncRun, name: str) -> str:
    run.sleep(86_400)
    return run.step(make, name)


def have_packed_plainly(name: str) -> str:
    return plain_pack.submit("packing", name).result()


@plain_flows.workflow
def packs_in_a_plain_step(run: SyncRun) -> str:
    return run.step(have_packed_plainly, "parcel")


@plain_flows.workflow
def packs_itself_plainly(run: SyncRun) -> str:
    plain_pack.start("packing", "parcel")
    began = run.now()
    name = plain_pack.run("packing", "parcel")
    assert run.now() >= began
    return name


@pytest.mark.slow
@pytest.mark.parametrize(
    "workflow",
    [packs_in_a_step, packs_itself, packs_in_a_plain_step, packs_itself_plainly],
    ids=lambda w: w.name,
)
def test_workflows_may_run_others_in_any_way(workflow) -> None:
    assert testing.everywhere(workflow, fresh=made.clear, check=check_made) > 10


@flows.workflow
async def notes(run: Run, steps: int) -> None:
    for _ in range(steps):
        await run.step(note, undo=other)


@pytest.mark.slow
def test_each_step_adds_as_many_runs_as_the_last_one() -> None:
    two, three, four = (testing.everywhere(notes, steps, check=passes) for steps in (2, 3, 4))
    assert four - three == three - two


async def check_wrongly(outcome: testing.Outcome) -> None:
    raise AssertionError("it is wrong")


@pytest.mark.parametrize(
    ("check", "text"),
    [(lambda outcome: outcome.result == 3, "returned False"), (check_wrongly, "it is wrong")],
)
def test_a_check_may_return_false_or_be_asynchronous(check, text: str) -> None:
    with pytest.raises(AssertionError, match=text):
        testing.everywhere(notes, 1, check=check)


@pytest.mark.slow
def test_data_may_be_made_by_a_coroutine() -> None:
    async def fresh() -> None:
        await asyncio.sleep(1)
        made.clear()

    made["parcel"] = 2
    testing.everywhere(packs_itself, fresh=fresh, check=check_made)


class Parcel(pydantic.BaseModel):
    weight: int


@flows.workflow
async def weighs(run: Run, parcel: Parcel) -> int:
    return parcel.weight


def test_arguments_are_like_those_of_a_workflow_that_runs() -> None:
    assert testing.everywhere(weighs, Parcel(weight=3), check=lambda outcome: outcome.result == 3)
    with pytest.raises(ValueError, match="workflow argument parcel cannot be stored"):
        testing.everywhere(weighs, {3}, check=passes)
    with pytest.raises(
        TypeError, match=r"pass a workflow, such as a function decorated with @flows\.workflow, or a saga"
    ):
        testing.everywhere(weighs.function, check=passes)


def test_what_is_wrong_without_any_fault_has_a_trace_too() -> None:
    with pytest.raises(AssertionError) as error:
        testing.everywhere(notes, 1, check=lambda outcome: False)
    [told] = error.value.__notes__
    assert "note begins\n    note is done\n" in told


@flows.workflow
async def notes_for_long(run: Run) -> None:
    for _ in range(8):
        await run.step(note)
    await run.step(other)
    made["other"] = made.get("other", 0) + 1


@pytest.mark.slow
def test_a_long_trace_begins_shortly_before_its_fault() -> None:
    with pytest.raises(AssertionError) as error:
        testing.everywhere(
            notes_for_long, fresh=made.clear, check=lambda outcome: outcome.rolled_back or made["other"] == 1
        )
    trace = str(error.value).splitlines()
    assert "    ... 16 lines without a fault" in trace
    assert len(trace) < 40


@flows.workflow
async def fails_after_a_refusal(run: Run) -> None:
    try:
        await run.step(note)
    except Refused:
        raise KeyError("apple") from None


def test_the_error_of_a_workflow_keeps_its_name() -> None:
    with pytest.raises(AssertionError, match=r"^KeyError: 'apple'\n"):
        testing.everywhere(fails_after_a_refusal, check=passes)


@flows.workflow
async def divides(run: Run) -> None:
    await run.step(lambda: 1 // 0)


def test_a_step_that_always_fails_shows_where() -> None:
    with pytest.raises(AssertionError, match="8 failures in a row, the last one: ZeroDivisionError") as error:
        testing.everywhere(divides, check=passes)
    assert isinstance(error.value.__cause__, ZeroDivisionError)
    assert str(error.value.__notes__).count("ZeroDivisionError") == 1


@flows.workflow
async def counts_its_starts(run: Run) -> None:
    made["start"] = made.get("start", 0) + 1
    await run.step(note if made["start"] == 1 else other)


def test_nondeterminism_is_explained() -> None:
    with pytest.raises(AssertionError, match=r"It diverged on replay\. Only the results of steps"):
        testing.everywhere(counts_its_starts, fresh=made.clear, check=passes)


def test_the_worker_also_crashes_around_the_beginning_of_a_step() -> None:
    with pytest.raises(AssertionError) as error:
        testing.everywhere(notes, 1, check=lambda outcome: False)
    assert error.value.__notes__[0].splitlines()[1:4] == [
        "    the beginning of note is sent to the journal",
        "    the beginning of note is stored",
        "    note begins",
    ]


@flows.workflow
async def makes_two(run: Run) -> None:
    await run.step(make, "parcel", undo=lambda name: made.pop(name, None))
    await run.step(make, "label")


@pytest.mark.slow
def test_a_cancel_rolls_back_even_after_the_last_step() -> None:
    def check(outcome: testing.Outcome) -> None:
        assert "parcel" in made or "label" not in made, outcome.rolled_back

    testing.everywhere(makes_two, fresh=made.clear, check=check)
    with pytest.raises(AssertionError, match=r"(?s)cancelled: injected.*<- the workflow is cancelled here"):
        testing.everywhere(makes_two, fresh=made.clear, check=check, cancels=True)


@flows.workflow
async def holds(run: Run) -> None:
    await run.step(make, "held", undo=lambda name: made.pop(name, None))
    await run.event("released")


@other_flows.workflow
async def waits_for_another_service(run: Run) -> None:
    async def give_up(run: Run) -> None:
        await run.sleep(60)
        raise Refused("too late")

    await asyncio.gather(run.step(holds.run, "hold"), give_up(run))


@pytest.mark.slow
def test_a_rollback_cancels_a_child() -> None:
    def check(outcome: testing.Outcome) -> None:
        assert outcome.rolled_back
        assert not made

    testing.everywhere(waits_for_another_service, fresh=made.clear, check=check)


@flows.workflow
async def receives(run: Run) -> object:
    return await run.event("parcel", timeout_s=0)


def test_events_are_like_those_that_are_sent() -> None:
    events = {"parcel": Parcel(weight=3)}
    testing.everywhere(receives, events=events, check=lambda outcome: outcome.result == {"weight": 3})
    with pytest.raises(ValueError, match="an event cannot be sent as JSON"):
        testing.everywhere(receives, events={"parcel": object()}, check=passes)


@pytest.fixture
def one_step():
    async def order(run: Run) -> None:
        await run.step(abs, 1, undo=abs)

    return Workflows("shop").workflow(order)


@pytest.mark.slow
def test_a_budget_ends_the_search_and_says_so(one_step, monkeypatch, capsys) -> None:
    outcomes = []
    monkeypatch.setattr(search, "monotonic", lambda: len(outcomes))  # each run takes a second
    assert testing.everywhere(one_step, check=outcomes.append, budget_s=5) == 5
    assert "the budget ended after 5 of " in capsys.readouterr().err
    assert testing.everywhere(one_step, check=outcomes.append, budget_s=5_000) > 5
    assert "budget" not in capsys.readouterr().err


@pytest.mark.slow
def test_a_long_search_shows_its_progress(one_step, monkeypatch) -> None:
    outcomes, terminal = [], io.StringIO()
    for module in (search, progress):
        monkeypatch.setattr(module, "monotonic", lambda: len(outcomes))
    monkeypatch.setattr(search, "open", lambda *_, **__: nullcontext(terminal), raising=False)
    runs = testing.everywhere(one_step, check=outcomes.append)
    assert terminal.getvalue().count(" runs known so far\n") == (runs - 1) // 5
