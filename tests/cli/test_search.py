"""The order of a search, its budget and its summary, with runs that are made up."""

import asyncio
import itertools
import shlex
from unittest.mock import AsyncMock, Mock

import pytest

from quorumlog_cli.testing.requests import Request
from quorumlog_cli.testing.search import late
from quorumlog_cli.testing.search import search as module
from quorumlog_cli.testing.search.cases import KINDS, Case, Event, cases_at, keys_of
from quorumlog_cli.testing.search.search import Options, Run, Search
from tests.support.kvstore.helpers import until

PUT = Request("POST", "/v3/kv/put", b"{}")
EVENTS = [Event(PUT, {b"": 1}), Event(PUT, {b"": 2}, lease_ttl_s=2)]


def searched(errors=None, *, events=EVENTS, size=3, is_injected=True, **options):
    """Return the search, its result and its cases. `errors` has what each run raises: 1 is the first case."""
    cases = []

    def run(case):
        cases.append(case and str(case))
        at = events[case.number - 1] if case and is_injected else None
        return Run(None, case, events, at, (errors or {}).get(len(cases) - 2), size)

    search = Search(Options(**options), run)
    return search, search.everywhere(), cases


def test_each_fault_at_each_request_and_the_quick_ones_first():
    search, result, cases = searched()
    assert cases == [
        *(None, None),
        *("put:1:lost-response", "put:2:lost-response", "put:1:lost-request", "put:2:lost-request"),
        *("put:2:late-request", "put:1:isolated-leader", "put:2:isolated-leader"),
    ]
    assert result.case is None and not search.shortfall()
    count, left_out = search.summary(names_cases=True)
    assert count.startswith("7 cases ran") and count.endswith("1 left out")
    assert left_out == "left out because there was no lease to expire: put:1:late-request"


@pytest.mark.parametrize("is_repeatable", [True, False])
def test_a_failure_ends_the_search_and_is_compared_with_a_run_without_faults(is_repeatable):
    search, result, cases = searched({2: KeyError(), 3: None if is_repeatable else KeyError()})
    assert cases[3:] == ["put:2:lost-response", None]
    assert search.fails_without_fault != is_repeatable
    assert result.trace == ["    put", "    put  <-- lost response"]


def test_raises_allows_an_error_only_after_a_fault_and_never_an_assertion():
    search, result, _ = searched({1: OSError(), 2: AssertionError()}, raises=Exception)
    assert result.case.number == 2
    assert "1 ended early with OSError, which `raises` allows" in search.summary(names_cases=False)
    assert searched({-1: OSError()}, raises=OSError)[2] == [None]
    assert searched({1: OSError()}, raises=OSError, is_injected=False)[1].error


def test_the_budget_bounds_the_runs(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(module.time, "monotonic", itertools.count().__next__)
        search, _, cases = searched(budget_s=2)
    assert len(cases) == 4 and "left out 5 cases: raise budget_s" in search.shortfall()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"events": []}, "sent no request"),
        ({"is_injected": False}, "did not make the requests"),
        ({"timeout_s": 3}, "leases of a few seconds"),
        ({"events": [Event(PUT, {b"": 1}, lease_ttl_s=None)]}, "user and password"),
        ({"errors": dict.fromkeys(range(1, 8), OSError()), "raises": OSError}, "ended early"),
    ],
)
def test_a_search_that_proves_little_says_so(arguments, text):
    assert text in searched(**arguments)[0].shortfall()


def test_one_node_has_no_election():
    assert "three nodes: isolated leader (2)" in searched(size=1)[0].summary(names_cases=False)[-1]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("key", [b"", b"1", b"a/b:2: $(\xff'"])
def test_a_case_is_parsed_as_it_is_printed(kind, key):
    case = Case("delete_range", key, 12, kind)
    assert Case.parse(str(case)) == case and shlex.quote(str(case)) == str(case)


def test_a_case_names_a_key_only_if_it_recurs():
    first = [Event(PUT, {b"": 1, b"random": 1}), Event(PUT, {b"": 2, b"random": 2, b"fixed": 1})]
    again = [Event(PUT, {b"": 1, b"other": 1, b"fixed": 1})]
    (by_count, _), (by_key, _), *_ = cases_at(first, again, size=3, timeout_s=60)
    assert (str(by_count), str(by_key)) == ("put:1:lost-response", "put:fixed:1:lost-response")
    assert by_key.is_at(first[1]) and by_key.is_at(again[0]) and not by_key.is_at(first[0])


def test_a_request_to_the_coordinator_is_named_by_its_path_since_workers_poll_meanwhile():
    request = Request("POST", "/v1/workflows/start", b"{}")
    events = [Event(request, dict(zip(keys_of(request), [7, 1], strict=True)))]
    case, _ = next(cases_at(events, events, size=3, timeout_s=60))
    assert str(case) == "other:/v1/workflows/start:1:lost-response"


@pytest.mark.parametrize("text", ["txn", "get:1:lost-request", "txn:0:lost-request", "txn:1:lost"])
def test_wrong_cases(text):
    with pytest.raises(ValueError, match="such as txn:balance:2:lost-response"):
        Case.parse(text)


@pytest.mark.parametrize(
    "options", [{"budget_s": 0}, {"timeout_s": "1"}, {"raises": [OSError]}, {"user": "root"}]
)
def test_wrong_options(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        Options(**options)


async def test_a_late_request_outwaits_a_stalled_disk(monkeypatch):
    """Otherwise it would arrive before the write of the lock's next holder, and show no bug."""
    monkeypatch.setattr(late, "GRACE_S", 0)
    is_synced, exchange = asyncio.Event(), Mock(deliver=AsyncMock())
    store = Mock(lease_status=AsyncMock(return_value=None), txn=Mock(side_effect=lambda _: is_synced.wait()))
    running = asyncio.create_task(late.LateRequest(store, exchange, [Mock(id=1)]).run())
    await until(lambda: store.txn.called or running.done())
    exchange.deliver.assert_not_called()
    is_synced.set()
    await running
    exchange.deliver.assert_awaited_once()
