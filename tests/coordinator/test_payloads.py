"""Answers of earlier steps in payloads."""

import json

import pytest

from coordinator import payloads
from coordinator.payloads import MissingResult, check, fill_in_results, is_referenced
from coordinator.transaction import Branch, Options, Status, Transaction

DEEP = "[" * 200_000 + "]" * 200_000


def refer(*references):
    return json.dumps([{"$result": reference} for reference in references])


def saga(*texts, undo="http://a/undo"):
    branches = [
        Branch(f"{number:02}", {"compensate": undo, "action": "http://a/do"}, text)
        for number, text in enumerate(texts, 1)
    ]
    options = Options(passes_results=True)
    return Transaction("g", "saga", Status.SUBMITTED, 0, 0, options, branches)


@pytest.mark.parametrize(
    "answer",
    [
        '{"id": 9007199254740993, "amount": 1234567890123456.78, "rate": 0.12345678901234567891}',
        "-0",
        "1.0",
        "1E400",
        "7" * 5_000,
        '["é", "\\"", true, null, {}]',
    ],
)
def test_an_answer_arrives_as_it_was_sent(answer):
    assert fill_in_results(refer("01"), {"01": answer}) == f"[{answer}]"
    assert fill_in_results(refer("01/a/1"), {"01": f'\ufeff{{"a": [0, {answer}]}}'}) == f"[{answer}]"


def test_the_rest_of_a_payload_stays_as_it_is():
    payload = r""" { "é" :1.50, "text": "{\"$result\": \"01\"}", "$result": "01", "half": "\ud83d",
        "to": [{ "$result" : "01\/name" }], "other": {"$result": 1}, "more": {"$result": "01", "a": 1}}"""
    filled = fill_in_results(payload, {"01": '{"name": "Zoe {\\\\1}"}'})
    assert filled == payload.replace(r'{ "$result" : "01\/name" }', '"Zoe {\\\\1}"')


@pytest.mark.parametrize(
    ("reference", "answer"),
    [
        ("01/b", '{"a": 1}'),
        ("01/a/b", '{"a": 1}'),
        ("01/a/1", '{"a": [1]}'),
        ("01/a/b", '{"a": [1]}'),
        ("02", "1"),
        ("01", "no JSON"),
        ("01/a", ""),
        ("01/a", f'{{"a": {DEEP}}}'),
        ("01/a", '{"a": NaN}'),
        ("01/a", r'{"a": "Bob \ud83d"}'),
        ("01", r'{"\udc00": 1}'),
    ],
)
def test_what_cannot_be_passed_on_is_missing(reference, answer):
    """An action is then refused. A compensation must run anyway, without the value."""
    with pytest.raises(MissingResult, match=f"the payload refers to {reference}, which "):
        fill_in_results(refer(reference), {"01": answer})
    assert fill_in_results(refer(reference), {"01": answer}, is_compensation=True) == "[null]"


def test_what_is_wrong_elsewhere_in_an_answer_does_no_harm():
    assert fill_in_results(refer("01/a"), {"01": r'{"b": NaN, "c": "\ud83d", "a": 1}'}) == "[1]"


def test_a_compensation_gets_the_answer_of_its_action():
    own, other = refer("02/id"), refer("01/id")
    assert fill_in_results(own, {}, own="02") == "[null]"
    assert fill_in_results(own, {"02": '{"id": 4711}'}, own="02", is_compensation=True) == "[4711]"
    assert fill_in_results(own, {}, own="02", is_compensation=True) == "[null]"
    with pytest.raises(MissingResult):
        fill_in_results(other, {}, own="02")


def test_results_that_are_repeated_many_times(monkeypatch):
    monkeypatch.setattr(payloads, "RESULTS_BYTES_MAX", 10 << 20)
    results = {"01": json.dumps("é" * (1 << 20), ensure_ascii=False)}
    assert len(json.loads(fill_in_results(refer(*["01"] * 4), results))) == 4
    with pytest.raises(MissingResult, match="the results in the payload have more than 10 MiB"):
        fill_in_results(refer(*["01"] * 5), results)
    assert json.loads(fill_in_results(refer(*["01"] * 5), results, is_compensation=True))[3:] == [
        "é" * (1 << 20),
        None,
    ]


def test_which_answers_are_needed():
    transaction = saga("1", refer("01/a", "01/b"), refer("03", "x/02"))
    assert [is_referenced(transaction, branch_id) for branch_id in ("01", "02", "03")] == [True, False, True]
    transaction.options = Options()
    assert not is_referenced(transaction, "01")


@pytest.mark.parametrize(
    ("texts", "said"),
    [
        (["1", refer("03/x"), "1"], "the payload of step 02 refers to 03/x, and no earlier step has that id"),
        (["{"], "the payload of step 01 is not JSON"),
        ([DEEP], "the payload of step 01 is not JSON: it is nested too deeply"),
        ([r'"\ud83d"'], "the payload of step 01 is not JSON: it has an unpaired surrogate"),
    ],
)
def test_what_is_refused_at_once(texts, said):
    with pytest.raises(ValueError, match=said):
        check(saga(*texts))


def test_only_a_step_with_a_compensation_may_refer_to_itself():
    check(saga(refer("01/id")))
    with pytest.raises(ValueError, match="refers to 01/id"):
        check(saga(refer("01/id"), undo=""))
