"""A subclass of `Refused` comes back from the journal with its message, whatever its attributes are."""

import gc
import json
from decimal import Decimal

import pytest

from quorumlog import Refused, RolledBack, Run
from quorumlog._protocol.entries import Entry
from quorumlog.workflows.serialization.refusals import decode_refusal, refusal_fields
from quorumlog.workflows.signals import NotRecorded
from tests.library.workflows.diary import Diary
from tests.library.workflows.world import World, running, virtually


class Missing(Refused):
    def __init__(self, what):
        self.what = what

    def __str__(self):
        return f"{self.what} is missing"


class WithDefault(Missing):
    what = "nothing"


def entry_of(error):
    return Entry("refused", "01", data=str(error), **refusal_fields(error))


@pytest.mark.parametrize("what", [Decimal("1.50"), {7: 1}, range(3), "x" * 9_999])
@virtually
async def test_it_rolls_back_with_its_message(world: World, diary: Diary, what) -> None:
    def pay():
        raise Missing(what)

    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.step(pay)

    async with running(world, order) as flow:
        with pytest.raises(RolledBack) as raised:
            await flow.run("1")
    assert raised.value.reason[:100] == f"{what} is missing"[:100]
    assert len(diary.lines) == 2


@pytest.mark.parametrize("what", [Decimal("1.50"), {7: 1}, ["a"]])
def test_its_attributes_are_restored(what):
    error = decode_refusal(entry_of(Missing(what)))
    assert (type(error), vars(error)) == (Missing, {"what": what})


def test_a_default_does_not_replace_an_attribute_that_was_lost():
    error = decode_refusal(entry_of(WithDefault(range(3))))
    for each in (error, decode_refusal(entry_of(error))):
        assert isinstance(each, WithDefault)
        assert str(each) == "range(0, 3) is missing"
        with pytest.raises(NotRecorded):
            bool(each.what)


def test_one_that_release_0_4_0_stored_without_its_attribute():
    entry = Entry("refused", "01", data="1.50 is missing", error=json.dumps([__name__, "Missing", {}]))
    assert str(decode_refusal(entry)) == "1.50 is missing"


def test_a_class_that_only_the_step_has_is_replaced_by_its_base():
    def step():
        class Local(Missing): ...

        return entry_of(Local("tea"))

    entry = step()
    gc.collect()  # as in a process that has not run the step
    error = decode_refusal(entry)
    assert (type(error), str(error)) == (Missing, "tea is missing")
