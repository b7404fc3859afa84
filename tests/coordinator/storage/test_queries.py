"""A search returns exactly what matches, and reads little else."""

from dataclasses import replace
from random import Random
from typing import Any, cast
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.attention.detection import Attention
from coordinator.scope import Scope
from coordinator.storage import keys, queries
from coordinator.storage.index_cursors import UnfinishedIndex
from coordinator.storage.kv import Write
from coordinator.storage.queries import Page, Query, find
from coordinator.transaction import Status, Transaction
from tests.coordinator.storage.records import KV, NOW, knowing_attention, one, stored, why
from tests.support.virtual_loop import run_virtually

MODELS = ("saga", "tcc", "msg")


async def search(kv: KV, query: Query, now_unix_ms: int, attention: Attention) -> Page:
    unfinished = UnfinishedIndex(kv)
    await unfinished.load()
    return await find(kv, query, now_unix_ms, attention, unfinished)


async def all_pages(kv: KV, query: Query, transactions: list[Transaction]) -> list[str]:
    unfinished = [each.gid for each in transactions if not each.status.is_final]
    async with knowing_attention(kv, unfinished) as attention:
        assert len(attention) == sum(map(bool, map(why, transactions)))
        return await pages(kv, query, attention)


async def pages(kv: KV, query: Query, attention: Attention) -> list[str]:
    found = []
    while True:
        page = await search(kv, query, NOW + 1020, attention)
        found += [transaction.gid for transaction in page.transactions]
        if not page.next_cursor:
            return found
        query = Query(
            **{**{name: getattr(query, name) for name in query.__slots__}, "cursor": page.next_cursor}
        )


@pytest.mark.slow
@settings(max_examples=50)
@given(
    kinds=st.lists(
        st.builds(
            lambda *fields: fields,
            st.sampled_from(MODELS),
            st.sampled_from(Status),
            st.sampled_from([(), ("a",), ("a", "b")]),
            st.sampled_from([0, 6]),
        ),
        max_size=150,
    ),
    is_model_index_complete=st.booleans(),
    conditions=st.fixed_dictionaries(
        {"limit": st.sampled_from([1, 7, 100]), "newest_first": st.booleans(), "is_bounded": st.booleans()},
        optional={
            "model": st.sampled_from(MODELS),
            "status": st.sampled_from(Status),
            "tag": st.sampled_from(["a", "b", "none"]),
            "stuck_s": st.just(1),
            "needs_attention": st.booleans(),
            "since_unix_ms": st.integers(NOW, NOW + 50),
            "until_unix_ms": st.integers(NOW, NOW + 50),
        },
    ),
)
def test_all_matches_in_order(kinds, is_model_index_complete, conditions):
    transactions = [one(number, *kind) for number, kind in enumerate(kinds)]
    kv = stored(transactions, is_model_index_complete=is_model_index_complete)
    query = Query(**conditions)
    expected = [
        (-transaction.created_unix_ms, transaction.gid)
        for transaction in transactions
        if query.model in ("", transaction.model)
        and query.status in (None, transaction.status)
        and (not query.tag or query.tag in transaction.tags)
        and not (query.stuck_s and transaction.status.is_final)
        and not (query.stuck_s and transaction.created_unix_ms >= NOW + 20)
        and not (query.needs_attention and not why(transaction))
        and query.since_unix_ms <= transaction.created_unix_ms < (query.until_unix_ms or NOW + 1000)
    ]
    expected.sort(reverse=not query.newest_first)
    with patch.object(queries, "SKIPPED_MAX", 2):
        assert run_virtually(all_pages(kv, query, transactions)) == [gid for _, gid in expected]


@pytest.mark.slow
@pytest.mark.parametrize("newest_first", [True, False])
@pytest.mark.parametrize(
    "conditions", [{"service": "shop"}, {"scope": Scope("shop")}, {"model": "saga", "status": Status.FAILED}]
)
def test_a_bounded_search_reads_little_however_rare_its_results_are(monkeypatch, conditions, newest_first):
    monkeypatch.setattr(queries, "SKIPPED_MAX", 10)
    kinds = [("saga", Status.SUCCEED), ("msg", Status.FAILED)]
    transactions = [one(number, *kinds[number % 2]) for number in range(600)]
    transactions[300] = wanted = replace(one(300, "saga", Status.FAILED), service="shop")
    kv, query = stored(transactions), Query(**conditions, newest_first=newest_first)

    def page(**changed) -> Page:
        kv.read = 0
        return run_virtually(search(kv, replace(query, **changed), NOW + 10_000, cast(Any, None)))

    assert [each.gid for each in page().transactions] == [wanted.gid]
    assert kv.read >= 600
    found, cursor = [], ""
    while cursor or not found:
        last = page(is_bounded=True, cursor=cursor)
        found, cursor = found + last.transactions, last.next_cursor
        assert kv.read < 250 and (cursor or found)
        assert not cursor or cursor.isdigit()  # it names no transaction of another service
    assert [each.gid for each in found] == [wanted.gid]


@pytest.mark.sampled(cases=18)
@pytest.mark.parametrize("limit", [1, 3, 100])
@pytest.mark.parametrize("conditions", [{}, {"status": Status.SUCCEED}, {"since_unix_ms": 1}])
@pytest.mark.parametrize("prefix", ["a", "a-1", "a/", "a%", "ä", "c"])
def test_a_search_by_the_beginning_of_the_id(prefix, conditions, limit):
    gids = ["a", "a-1", "a-1-invoice", "a-10", "a-2", "a/b", "a%2F", "ab", "b", "äb"]
    transactions = [replace(one(number, "saga", Status.SUCCEED), gid=gid) for number, gid in enumerate(gids)]
    query = Query(id_prefix=prefix, limit=limit, **conditions)
    found = run_virtually(all_pages(stored(transactions), query, transactions))
    assert sorted(found) == sorted(gid for gid in gids if gid.startswith(prefix))
    assert conditions or prefix not in gids or found[0] == prefix


@pytest.mark.slow
@pytest.mark.parametrize(
    "conditions",
    [
        {"id_prefix": "order-"},
        {"id_prefix": "order-150", "status": Status.SUCCEED, "limit": 25},
        {"since_unix_ms": NOW + 1500, "until_unix_ms": NOW + 1510},
    ],
)
def test_a_search_by_prefix_or_time_reads_little_but_its_results(conditions):
    transactions = [
        replace(one(number, "saga", Status.SUCCEED), gid=f"order-{number:04}", created_unix_ms=NOW + number)
        for number in range(3000)
    ]
    kv = stored(transactions)
    page = run_virtually(search(kv, Query(**{"limit": 10} | conditions), NOW + 10_000, cast(Any, None)))
    assert len(page.transactions) == 10 and kv.read < 50


@pytest.mark.slow
def test_a_search_reads_little_but_its_results():
    transactions = [one(number, "msg", Status.SUCCEED) for number in range(3000)]
    transactions[1500] = one(1500, "saga", Status.SUCCEED, ("a",))
    transactions[2000] = one(2000, "saga", Status.FAILED)
    kv = stored(transactions)
    for conditions in (
        {"model": "saga"},
        {"model": "saga", "status": Status.SUCCEED},
        {"model": "saga", "tag": "a"},
        {"model": "msg", "tag": "a"},
        {"model": "tcc", "newest_first": False},
        {"newest_first": False, "limit": 1},
        {"model": "msg", "stuck_s": 1},
    ):
        kv.read = 0
        run_virtually(search(kv, Query(**conditions), NOW + 10_000, cast(Any, None)))
        assert kv.read < 400, conditions


@pytest.mark.slow
def test_unfinished_transactions_are_known_without_the_store():
    random = Random(1)
    kv = KV()
    unfinished = UnfinishedIndex(kv)
    kv.disk.followers.append((keys.PREFIX, lambda changes: [*map(unfinished.receive, changes)], ()))
    names = [f"{keys.status_prefix(status)}{number:02}" for status in Status for number in range(20)]
    for step in range(600):
        put, gone = random.sample(names, 2)
        kv.disk.write(Write(puts={put: b"1"}, deletes=[gone]))
        if step == 300:
            run_virtually(unfinished.load())
        index = random.choice(keys.UNFINISHED)
        start, end = sorted(f"{index}{random.randrange(22):02}" for _ in range(2))
        options = {"limit": random.choice([0, 3]), "backwards": random.random() < 0.5}
        expected = run_virtually(kv.range(start, end, **options))
        found = run_virtually(unfinished.range(start, end, **options))
        assert [item.key for item in found] == [item.key for item in expected]
