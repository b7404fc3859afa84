"""The judge of transactions accepts correct orders of calls, and names what is wrong with others."""

import json

import pytest

from tests.cluster_simulator.clients.transaction_rules import Transaction, problems
from tests.cluster_simulator.world.participant import Call


def judge(kind, status, script, **known):
    """`script` has a call for each second, as OP:BRANCH, optionally with :STATUS and :EPOCH."""
    transaction, calls = Transaction("t", kind, ["01", "02"], 0.0, **known), []
    for at_s, text in enumerate(script.split()):
        op, branch, *given = text.split(":")
        answer, epoch = map(int, (*given, *(200, 2)[len(given) :]))
        body = json.dumps(transaction.payload(branch)).encode()
        calls.append(Call(branch, op, epoch, 1, body, at_s, answer, at_s + 0.5))
    return "; ".join(problems(transaction, status, calls))


@pytest.mark.parametrize(
    ("status", "script", "problem"),
    [
        ("succeed", "action:01 action:02", ""),
        ("failed", "action:01 action:02:409 compensate:02 compensate:01", ""),
        ("failed", "action:01:409 compensate:01 action:01:409", "came after compensate 01"),
        ("failed", "action:01 action:02:409 compensate:01 compensate:02", "came before action 02"),
        ("failed", "action:01 action:02:409 compensate:01", "is not undone"),
        ("failed", "action:01 compensate:01", "without cause"),
        ("succeed", "action:01:500 action:02 action:01", "before action 01 was done"),
        ("succeed", "action:01 action:02:500", "without action 02"),
        ("succeed", "action:01 action:02 compensate:02", "despite a compensate"),
        ("succeed", "action:01:500:1 action:01 action:02", "another executor's attempt"),
        (None, "action:01", "not stored"),
    ],
)
def test_sagas(status, script, problem):
    found = judge("saga", status, script)
    assert problem in found if problem else not found


def test_a_rollback_needs_the_timeout_to_have_passed():
    script = "action:01 action:02:425 compensate:02 compensate:01"
    assert not judge("saga", "failed", script, timeout_s=2)
    assert "without cause" in judge("saga", "failed", script, timeout_s=3)
    assert "without cause" in judge("tcc", "failed", "", timeout_s=3, told_of_rollback_s=2)


def test_only_a_replaced_executor_may_call_an_action_late():
    assert not judge("saga", "failed", "compensate:01 action:01:200:1", timeout_s=0)
    assert "came after" in judge("saga", "failed", "compensate:01 action:01:200:2", timeout_s=0)


def test_the_second_phase_follows_the_decision():
    script = "try:01 try:02 confirm:02 confirm:01"
    assert not judge("tcc", "succeed", script, decided_s=2)
    assert "before the initiator's decision" in judge("tcc", "succeed", script, decided_s=2.5)
    assert "despite a confirm" in judge("tcc", "failed", "try:01 confirm:01 cancel:01", decided_s=0)


def test_a_message_is_delivered_if_and_only_if_its_sender_has_committed():
    assert not judge("msg", "succeed", "action:01 action:02", decided_s=0)
    assert "before the initiator's decision" in judge("msg", "succeed", "action:01 action:02")
    assert "is not delivered" in judge("msg", "failed", "", decided_s=0)
