"""The words of a barrier's refusals, which other releases read too, and the verdicts in them."""

import copy

import pytest

from quorumlog import OutcomeUnknown, Rejected, RolledBack, RollingBack, Stopped
from quorumlog._protocol.refusals import BEFORE_RESTORE, Refusal, attempt_refusal, reuse_refusal

OWN, EARLIER = "0123abcd", "89abcdef"
STANDS = "earlier work under this id stands, and is not undone"
REUSED = f"this id was used before with another payload than {OWN}"
REUSE = {"is_id_reused": True, "refused_digests": {OWN}}


def test_the_words_are_those_of_earlier_releases() -> None:
    advice = "use a new id only for additional work"
    assert reuse_refusal(OWN, "action", work_stands=True) == f"{STANDS}; {REUSED}: {advice}"
    assert (
        reuse_refusal(OWN, "try", work_stands=False)
        == f"no earlier work stands at this participant; {REUSED}"
    )
    assert attempt_refusal(OWN, EARLIER) == f"{STANDS}; {REUSED}; the same fingerprint had {EARLIER}"
    assert f"its id was used before the cluster was restored; {STANDS}" == BEFORE_RESTORE


@pytest.mark.parametrize(
    ("message", "verdict"),
    [
        ("not enough money", {}),
        (f"{REUSED}: use a new id", REUSE),
        (reuse_refusal(OWN, "action", work_stands=True), REUSE | {"work_stands": True}),
        (reuse_refusal(OWN, "try", work_stands=False), REUSE | {"no_work_stands": True}),
        (attempt_refusal(OWN, EARLIER), REUSE | {"work_stands": True, "reported_digest": EARLIER}),
        (f"conflicting decision: {STANDS}; {REUSED}", REUSE | {"work_stands": True, "is_conflict": True}),
        (BEFORE_RESTORE, {"is_id_reused": True, "work_stands": True, "is_before_restore": True}),
        ("the barrier has no record of this action", {"has_no_record": True}),
        ("too late, after compensate", {"is_compensated": True}),
        ("lost branch: this database has lost the try", {"is_lost_branch": True}),
    ],
)
def test_a_verdict_is_found_however_a_handler_wraps_it(message: str, verdict: dict) -> None:
    for text in message, f'HTTP 409: {{"error": "{message}"}}':
        assert {name: value for name, value in Refusal.parse(text)._asdict().items() if value} == verdict


@pytest.mark.parametrize(
    ("reason", "when_rolled_back", "when_rolling_back"),
    [
        ("not enough money", False, True),
        (reuse_refusal(OWN, "try", work_stands=False), False, False),
        (reuse_refusal(OWN, "try", work_stands=True), True, True),
        (", ".join(reuse_refusal(OWN, "try", work_stands=each) for each in (False, True)), True, True),
        (f"{REUSED}: use a new id", True, True),  # this form does not say
        (f"too late, after action: {STANDS}", True, True),  # XA
        (BEFORE_RESTORE, True, True),
    ],
)
def test_an_error_says_whether_work_may_be_committed(reason, when_rolled_back, when_rolling_back) -> None:
    errors = [kind("g", reason) for kind in (RolledBack, RollingBack, Stopped, Rejected, OutcomeUnknown)]
    expected = [when_rolled_back, when_rolling_back, True, True, True]
    assert [copy.copy(error).may_be_committed for error in errors] == expected


@pytest.mark.parametrize("digest", [OWN, EARLIER, ""])
def test_a_report_concerns_only_the_call_that_it_quotes(digest: str) -> None:
    refusal = Refusal.parse(attempt_refusal(OWN, EARLIER))
    expected = (True, EARLIER) if digest == OWN else (False, "")
    assert (refusal.is_reuse(digest), refusal.earlier_digest(digest)) == expected
