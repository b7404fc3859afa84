"""Short versions of the store's long runs: they work, and they detect the errors that they look for."""

import argparse
import time
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvstore.checking.history import History, Operation, Put
from quorumlog_cli.history.rpc import Rpc
from tests.soak import kill_rounds, watch_and_lock
from tests.soak.beside_etcd import beside_etcd
from tests.soak.common import run_briefly
from tests.support.cluster import wires
from tests.support.cluster.cluster import LocalCluster, started
from tests.support.cluster.judge import Judge
from tests.support.cluster.lagging_member import SMALL_LOG
from tests.support.cluster.operations import perform

pytestmark = pytest.mark.slow


async def test_five_rounds_of_kills(tmp_path: Path) -> None:
    figures = await kill_rounds.soak(argparse.Namespace(rounds=5, seed=1), tmp_path / "data")
    assert figures["violations"] == 0
    assert figures["writes_acknowledged"] > 100
    assert figures["snapshots_put_in_place"] > 0


async def test_a_round_finds_a_write_lost_in_an_earlier_one(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "data", heartbeat_ms=50, election_ms=300, extra_args=SMALL_LOG) as cluster:
        rounds = kill_rounds.Rounds(cluster, seed=1)
        await started(cluster)
        await rounds.run(1)
        before = rounds.judge.history.initial
        kv = next(iter(before.values()))
        before[b"lost"] = kv._replace(key=b"lost")
        with pytest.raises(AssertionError, match="the history is wrong"):
            await rounds.run(2)


@pytest.mark.parametrize("is_duplicate", [False, True])
async def test_a_write_of_unknown_outcome_may_take_effect_once_in_the_next_part(
    tmp_path: Path, is_duplicate: bool
) -> None:
    async def deliver() -> None:
        async with Rpc(cluster.members[0].endpoint) as rpc:
            await perform(rpc, replace(write), 60)

    write = Operation(0, 0, "n1", Put(b"key", b"value"), time.monotonic_ns())
    with LocalCluster(tmp_path / "data", size=1) as cluster:
        judge = Judge(await started(cluster), History([write]))
        if is_duplicate:
            await deliver()
        await judge.check()
        await deliver()
        with (
            pytest.raises(AssertionError, match="not explained by any call")
            if is_duplicate
            else nullcontext()
        ):
            await judge.check()


async def figures_of(tmp_path: Path, module: str, *arguments: str) -> dict[str, Any]:
    """Run a long run for a short time in its own networks, and return its figures."""
    if lacking := wires.missing():
        pytest.skip(lacking)
    figures = await run_briefly(tmp_path, f"tests.soak.{module}", *arguments)
    assert figures["violations"] == 0
    return figures


async def test_members_come_and_go_while_one_is_killed_or_cut_off(tmp_path: Path) -> None:
    timing = "--heartbeat-interval", "50", "--election-timeout", "500"
    figures = await figures_of(tmp_path, "members", "--seed", "1", "--short", "--rounds", "1", *timing)
    assert figures["writes_acknowledged"] > 100
    assert figures["changes"] == 4
    assert figures["ids_used"] == 5
    assert figures["snapshots_put_in_place"] > 0
    assert [figures[f"fault:_{kind}"] for kind in ("kill", "cut", "cut_off_peers")] == [1, 1, 1]


async def test_a_few_sick_members(tmp_path: Path) -> None:
    figures = await figures_of(tmp_path, "sick_members", "--seed", "1", "--minutes", "0.25")
    assert figures["writes_acknowledged"] > 50
    assert any(name.startswith("trouble:") for name in figures)


async def test_a_short_storm(tmp_path: Path) -> None:
    figures = await figures_of(tmp_path, "storm", "--seed", "1", "--minutes", "0.25")
    assert figures["writes_acknowledged"] > 100
    assert figures["parts"] == 1
    assert any(name.startswith("happened:") for name in figures)


async def test_members_under_faults_answer_like_an_undisturbed_etcd(tmp_path: Path) -> None:
    async with beside_etcd(tmp_path, seed=1) as run:
        await run.run(writes=600)
        assert run.reads and run.ends


async def test_watches_and_locks_keep_their_promises_while_members_fail(tmp_path: Path) -> None:
    figures = await watch_and_lock.soak(
        argparse.Namespace(minutes=0.25, seed=1, distant=False), tmp_path / "data"
    )
    assert figures["violations"] == 0
    assert figures["events"] and figures["renewals"] and figures["guarded writes"]


async def test_a_short_run_of_partitions(tmp_path: Path) -> None:
    figures = await figures_of(tmp_path, "partitions", "--minutes", "0.15", "--seed", "2")
    assert any(name.startswith("cut:") for name in figures)
    assert figures["writes_acknowledged"] >= 50


async def test_three_distant_voters(tmp_path: Path) -> None:
    figures = await figures_of(tmp_path, "partitions", "--distant", "--minutes", "0.15")
    assert figures["delays_set"] >= 6 and figures["writes_acknowledged"] >= 50
