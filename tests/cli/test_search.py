"""The order of a search, its budget and its summary, with runs that are made up."""

import asyncio
import shlex
import time
from unittest.mock import AsyncMock, Mock, patch

import pytest

from kvstore.client import LeaseStatus, LockTimeout
from quorumlog_cli.testing import Inconclusive
from quorumlog_cli.testing.requests import Call, Request
from quorumlog_cli.testing.search import late, pytest_runs
from quorumlog_cli.testing.search import search as module
from quorumlog_cli.testing.search.cases import (
    DEFAULT_KINDS,
    ENDED_TOO_SOON,
    KINDS,
    Case,
    Event,
    generate_cases,
    identifying_keys,
)
from quorumlog_cli.testing.search.events import Hidden
from quorumlog_cli.testing.search.search import Options, Run, Search
from tests.support.kvstore.helpers import until

PUT = Request("POST", "/v3/kv/put", b"{}")
EVENTS = [Event(PUT, {b"": 1}), Event(PUT, {b"": 2}, lease_ttl_s=2)]


def searched(
    errors=None, *, events=EVENTS, size=3, is_injected=True, keep_going=False, fields=None, **options
):
    """Return the search, its result and its cases. `errors` has what each run raises: 1 is the first case.

    Each run takes a second.
    """
    cases = []

    def run(case, stalls_s):
        cases.append(str(case) if case else stalls_s or None)
        at = events[case.number - 1] if case and is_injected else None
        return Run(None, case, events, at, (errors or {}).get(len(cases) - 2), size, **fields or {})

    with patch.object(module, "time", Mock(monotonic=lambda: len(cases))):
        search = Search(Options(**options), run)
        return search, search.everywhere(keep_going=keep_going), cases


def test_each_fault_at_each_request_and_the_kinds_in_turn():
    search, result, cases = searched()
    assert cases == [
        *(None, None),
        *("put:1:lost-response", "put:1:lost-request", "put:2:late-request", "put:1:isolated-leader"),
        *("put:2:lost-response", "put:2:lost-request", "put:2:isolated-leader"),
    ]
    assert result.case is None and not search.coverage_warning()
    count, left_out, not_tried, partitions = search.summary(verbose=True)
    assert count.startswith("7 cases ran") and count.endswith("1 left out")
    assert left_out == "left out because there was no lease to expire: put:1:late-request"
    assert not_tried.startswith('not tried because the marker lacks faults="all": broken watch, lost renewal')
    assert partitions == "not tried because the marker lacks partitions=True: partition"


def test_all_faults_each_where_it_suits_and_the_summary_names_the_others():
    write = Event(Request("POST", "/v3/kv/put", b'{"key": "YQ=="}'), {b"": 1})
    watch = Event(Request("POST", "/v3/watch", b"{}"), {b"": 1}, source="watch event")
    search, _, cases = searched(events=[write, watch], size=1, faults="all")
    assert cases[4:] == [
        *("watch:1:broken-watch", "watch:1:compacted-watch", "put:1:slow-request", "put:1:abandoned-write")
    ]
    assert search.summary(verbose=False)[-2].endswith("no lease was renewed: lost renewal, expired lease")
    assert not Case.parse("watch:1:lost-response").matches(watch)
    assert searched(events=[write], faults=["slow-request"])[2][2:] == ["put:1:slow-request"]


@pytest.mark.parametrize("is_repeatable", [True, False])
def test_a_failure_ends_the_search_and_is_compared_with_a_run_without_faults(is_repeatable):
    search, result, cases = searched({2: KeyError(), 3: None if is_repeatable else KeyError()})
    assert cases[3:] == ["put:1:lost-request", None]
    assert (search.failures, search.unrepeatable) == (([result], None) if is_repeatable else ([], result))


def test_a_search_that_keeps_going_lists_all_failures_until_the_test_cannot_be_repeated():
    search, result, cases = searched(dict.fromkeys([1, 4, 6, 7], KeyError()), keep_going=True)
    assert [str(run.case) for run in search.failures] == ["put:1:lost-response", "put:2:late-request"]
    assert result is search.failures[0] and search.unrepeatable
    assert cases[-2:] == ["put:1:isolated-leader", None]


@pytest.mark.parametrize("is_stall_enough", [True, False])
def test_a_fault_is_not_blamed_for_a_blocked_event_loop(is_stall_enough):
    errors = {1: KeyError(), 3: KeyError() if is_stall_enough else None}
    search, result, cases = searched(errors, fields={"stalls_s": [0, 2]})
    assert cases[3:5] == [None, [0, 3]]
    assert (result.error is None) == ("async with" in (search.coverage_warning() or "")) == is_stall_enough


CALLS = [
    Event(Call("POST", "/", b"", 1, "g", "msg", "01", "action"), {b"": n}, source="call") for n in (1, 2)
]


@pytest.mark.parametrize(
    ("delay_s", "errors", "skip_reason"),
    [(0, [1], "before a retry"), (2, [1, 2], "the delay alone fails"), (2, [1], "")],
)
def test_a_slow_call_is_blamed_only_if_the_test_withstands_its_delay(delay_s, errors, skip_reason):
    arguments = {"events": CALLS, "faults": ["slow-call"], "fields": {"delay_s": delay_s}}
    search, result, _ = searched(dict.fromkeys(errors, KeyError()), **arguments)
    assert bool(result.error) != bool(skip_reason) and skip_reason in search.summary(verbose=False)[1]


def test_slow_calls_neither_use_up_the_budget_of_the_other_kinds_nor_run_without_one():
    search, _, cases = searched(events=CALLS, budget_s=3, fields={"delay_s": 1})
    assert len(cases[2:]) == 4 and not search.coverage_warning()
    assert len(searched(events=CALLS, budget_s=0.5, faults=["slow-call"])[2][2:]) == 1


def test_a_check_that_needs_the_compacted_history_fails_no_case():
    events = [Event(PUT, {b"": 1}, source="watch event")]
    search, result, _ = searched({2: Inconclusive()}, events=events, faults="all")
    assert result.error is None and "assert_linearizable" in search.summary(verbose=False)[1]
    assert searched({1: Inconclusive()}, events=events, faults="all")[1].error


@pytest.mark.parametrize("faults", [None, "all"])
def test_hidden_writes_are_always_counted_but_fail_no_test_with_the_default_faults(faults):
    search, _, _ = searched(fields={"hidden": [Hidden(PUT, True)]}, faults=faults)
    assert search.summary(verbose=False)[-1].endswith("because of without_faults(): put (1)")
    assert ("hid writes" in (search.coverage_warning() or "")) == bool(faults)


def test_raises_allows_an_error_only_after_a_fault_and_never_an_assertion():
    search, result, _ = searched({1: OSError(), 2: AssertionError()}, raises=Exception)
    assert result.case.kind == "lost request"
    assert "1 ended early with OSError, which `raises` allows" in search.summary(verbose=False)
    assert searched({-1: OSError()}, raises=OSError)[2] == [None]
    assert searched({1: OSError()}, raises=OSError, is_injected=False)[1].error


@pytest.mark.parametrize(("budget_s", "count"), [(1, 5), (8.5, 7)])
def test_the_budget_bounds_the_runs_once_each_kind_was_tried(budget_s, count):
    search, _, cases = searched(budget_s=budget_s, partitions=True)
    assert (
        len(cases[2:]) == count
        and f"left out {13 - count} cases: raise budget_s" in search.coverage_warning()
    )
    assert {Case.parse(case).kind for case in cases[2:]} == {*DEFAULT_KINDS, "partition"}


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"events": []}, "sent no request"),
        ({"is_injected": False}, "did not make the requests"),
        ({"fields": {"skip_reason": ENDED_TOO_SOON}}, "wait until the transaction has finished"),
        ({"size": 1, "faults": [], "partitions": True}, "a partition needs two nodes"),
        ({"timeout_s": 3}, "leases of a few seconds"),
        ({"events": [Event(PUT, {b"": 1}, lease_ttl_s=None)]}, "user and password"),
        ({"errors": dict.fromkeys(range(1, 8), OSError()), "raises": OSError}, "ended early"),
    ],
)
def test_a_search_that_proves_little_says_so(arguments, text):
    assert text in searched(**arguments)[0].coverage_warning()


@pytest.mark.parametrize(
    ("size", "zones", "sides"),
    [
        (2, "", "n1"),
        (3, "", "n1 n2 n3"),
        (3, "aaa", "n1 n2 n3"),
        (3, "aab", "n1 n2 n3"),
        (4, "abab", "n1 n2 n3 n4 n1-n3"),
        (5, "aabbc", "n1 n2 n3 n4 n5 n1-n2 n3-n4"),
    ],
)
def test_each_node_and_each_zone_is_cut_off_once(size, zones, sides):
    _, _, cases = searched(events=EVENTS[:1], size=size, fields={"zones": zones}, faults=[], partitions=True)
    assert cases[2:] == [f"put:1:partition-of-{side}" for side in sides.split()]


def test_unproxied_services_and_untried_partitions_are_named_but_fail_no_strict_test():
    fields = {"has_transactions": True, "unproxied_services": {"wallet:80"}}
    search, _, cases = searched(fields=fields, faults="all")
    summary = "\n".join(search.summary(verbose=False))
    assert "participant_url(): wallet:80" in summary and "partitions=True" in summary
    assert not search.coverage_warning() and "partition" not in str(cases)


@pytest.mark.parametrize("error", [TimeoutError(), LockTimeout(b"a", 1), KeyError()], ids=repr)
def test_no_hint_advises_hiding_a_deadlock(error):
    hint = pytest_runs._hint(searched({1: error})[1])
    assert "raises" not in hint and ("deadlock" in hint) != isinstance(error, KeyError)


def test_one_node_has_no_election():
    assert "three nodes: isolated leader (2)" in searched(size=1)[0].summary(verbose=False)[-3]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("key", [b"", b"1", b"a/b:2: $(\xff'"])
def test_a_case_is_parsed_as_it_is_printed(kind, key):
    case = Case("delete_range", key, 12, kind, ("n1", "n3") if kind == "partition" else ())
    assert Case.parse(str(case)) == case and shlex.quote(str(case)) == str(case)


def test_a_case_names_a_key_only_if_it_recurs():
    first = [Event(PUT, {b"": 1, b"random": 1}), Event(PUT, {b"": 2, b"random": 2, b"fixed": 1})]
    again = [Event(PUT, {b"": 1, b"other": 1, b"fixed": 1})]
    (by_count, _), (by_key, _), *_ = generate_cases(first, again, size=3, timeout_s=60)
    assert (str(by_count), str(by_key)) == ("put:1:lost-response", "put:fixed:1:lost-response")
    assert by_key.matches(first[1]) and by_key.matches(again[0]) and not by_key.matches(first[0])


def test_a_request_to_the_coordinator_is_named_by_its_path_since_workers_poll_meanwhile():
    request = Request("POST", "/v1/workflows/start", b"{}")
    events = [Event(request, dict(zip(identifying_keys(request), [7, 1], strict=True)))]
    case, _ = next(generate_cases(events, events, size=3, timeout_s=60))
    assert str(case) == "other:/v1/workflows/start:1:lost-response"


@pytest.mark.parametrize(
    "text", ["txn", "get:1:lost-request", "txn:0:lost-request", "txn:1:lost", "txn:1:partition"]
)
def test_wrong_cases(text):
    with pytest.raises(ValueError, match="such as txn:balance:2:lost-response"):
        Case.parse(text)


@pytest.mark.parametrize(
    "options",
    [
        {"budget_s": 0},
        {"timeout_s": "1"},
        {"raises": [OSError]},
        {"user": "root"},
        {"hold_s": 0},
        {"partitions": "all"},
        {"partition_s": 0},
        *({"faults": each} for each in ([], ["slow"], "slow-request", True)),
    ],
)
def test_wrong_options(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        Options(**options)


async def test_a_late_request_outwaits_a_stalled_disk(monkeypatch):
    """Otherwise it would arrive before the write of the lock's next holder, and show no bug."""
    monkeypatch.setattr(late, "GRACE_S", 0)
    is_synced, exchange = asyncio.Event(), Mock(deliver=AsyncMock())
    store = Mock(lease_status=AsyncMock(return_value=None), txn=Mock(side_effect=lambda _: is_synced.wait()))
    running = asyncio.create_task(late.LateRequest(store, exchange, [Mock(id=1)], Mock()).run())
    await until(lambda: store.txn.called or running.done())
    exchange.deliver.assert_not_called()
    is_synced.set()
    await running
    exchange.deliver.assert_awaited_once()


async def test_a_lease_whose_renewals_are_held_ends_when_its_ttl_is_over_and_no_sooner():
    store, renewed_s = AsyncMock(), {1: time.monotonic()}
    fault = late.ExpiredLease(store, Mock(), LeaseStatus(1, 1000, 0, ()), Mock(), renewed_s)
    running = asyncio.create_task(fault.run())
    await until(lambda: store.lease_status.called)
    store.lease_revoke.assert_not_called()
    renewed_s[1] -= 1000
    await until(lambda: store.lease_revoke.called)
    running.cancel()
