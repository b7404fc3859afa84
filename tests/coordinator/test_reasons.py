"""The stored reasons for attention are read into fields, and a user's text in them decides nothing."""

import pytest

from coordinator.reasons import FailingStep, Reason
from quorumlog._protocol import holds, machine
from quorumlog._protocol.missing_records import Question
from quorumlog._protocol.state import Run

RUN = Run("order")
QUESTION = Question("02", "01-0a1b2c3d")


@pytest.mark.parametrize("phrase", [*holds.REASONS_AFTER_RESTORE, holds.WENT_ON, holds.DIFFERS])
def test_a_phrase_counts_at_the_start_of_the_workers_reason(phrase: str) -> None:
    flagged = machine.flag(RUN, "no worker of shop is running. Start one", f"{phrase}: more")
    for reason in Reason(f"{phrase}: more", RUN), Reason(flagged.attention, flagged.run):
        assert (reason.phrase, reason.is_held) == (phrase, phrase != holds.DIFFERS)
    for quoted in f"ValueError: {phrase}", f"ValueError: {flagged.attention}":
        assert (Reason(quoted, RUN).phrase, Reason(quoted, RUN).is_held) == ("", False)


@pytest.mark.parametrize(("last", "message"), [("OSError: no\nroute", "no\nroute"), ("OSError", "")])
def test_a_failing_step(last: str, message: str) -> None:
    reason = Reason(f"02/action, http://ann:secret@pay/take: 6 failures in a row, the last one: {last}")
    assert reason.failing_step == FailingStep("02/action", "http://***@pay/take", 6, "OSError", message)


def test_the_question_of_a_child_is_not_its_parents() -> None:
    assert Reason(QUESTION.reason).question == QUESTION
    quoted = f"01/action, ship: 6 failures in a row, the last one: NeedsAttention: {QUESTION.reason}"
    assert Reason(quoted).question is None
