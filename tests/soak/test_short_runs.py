"""Short versions of the long runs: they work, and they detect the errors that they look for."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import pytest

from tests.soak import bank, etcd_space, in_flight, kill_rounds, watch_and_lock
from tests.soak.beside_etcd import beside_etcd
from tests.soak.common import run_briefly
from tests.support.cluster import netns, wires
from tests.support.cluster.cluster import LocalCluster
from tests.support.cluster.lagging_member import SMALL_LOG
from tests.support.servers import KINDS

pytestmark = pytest.mark.slow


async def test_five_rounds_of_kills(tmp_path: Path) -> None:
    figures = await kill_rounds.soak(argparse.Namespace(rounds=5, seed=1), tmp_path / "data")
    assert figures["violations"] == 0
    assert figures["writes_acknowledged"] > 100
    assert figures["snapshots_put_in_place"] > 0


async def test_a_round_finds_a_write_lost_in_an_earlier_one(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "data", heartbeat_ms=50, election_ms=300, extra_args=SMALL_LOG) as cluster:
        rounds = kill_rounds.Rounds(cluster, seed=1)
        cluster.start()
        await cluster.wait_healthy()
        await rounds.run(1)
        before = rounds.judge.history.initial
        kv = next(iter(before.values()))
        before[b"lost"] = kv._replace(key=b"lost")
        with pytest.raises(AssertionError, match="the history is wrong"):
            await rounds.run(2)


@pytest.mark.parametrize("model", ["saga", "workflow"])
async def test_the_space_in_etcd_is_measured(tmp_path: Path, model: str) -> None:
    """The payload is 20,000 random bytes in hexadecimal, so no compression makes it smaller than that."""
    arguments = argparse.Namespace(transactions=50, model=model, steps=1, payload_bytes=40_000)
    figures = await etcd_space.measure(arguments, tmp_path)
    assert figures["bytes_of_its_tombstone"] < 20_000 < figures["bytes_of_a_finished_transaction"]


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


async def test_bad_services_leave_no_saga_unfinished(tmp_path: Path) -> None:
    if lacking := netns.missing():
        pytest.skip(lacking)
    figures = await run_briefly(tmp_path, "tests.soak.bad_services", "--seconds", "2", "--times", "inf")
    assert "s until all were finished" in figures


@pytest.mark.parametrize("databases", ["sqlite,sqlite,sqlite", "postgres,mariadb", "mysql,mysql"])
async def test_no_money_is_lost_while_nodes_and_banks_fail(tmp_path: Path, databases: str) -> None:
    for kind in {*databases.split(",")} & {*KINDS}:
        if KINDS[kind].program is None:
            pytest.skip(f"{kind} is not installed")
    # In a process of its own: if a database dies, drivers leave sockets open, which pytest takes for a fault.
    figures = await run_briefly(tmp_path, "tests.soak.bank", "--minutes", "0.33", "--databases", databases)
    assert figures["faults"]
    assert figures["initiators were told: it succeeded"]
    assert (
        bool(figures["killed"]["databases"])
        == ("XA" in figures["successes by model"])
        == ("sqlite" not in databases)
    )


@pytest.mark.parametrize("databases", ["sqlite,sqlite,sqlite", "postgres,postgres"])
async def test_no_money_is_lost_over_grpc(tmp_path: Path, databases: str) -> None:
    if "postgres" in databases and KINDS["postgres"].program is None:
        pytest.skip("postgres is not installed")
    arguments = "--minutes", "0.33", "--grpc", "--databases", databases
    figures = await run_briefly(tmp_path, "tests.soak.bank", *arguments)
    assert figures["killed"]["nodes"] and figures["killed"]["banks"]
    assert figures["initiators were told: it succeeded"] and not figures["internal errors"]


@pytest.mark.skipif(not bank.ETCD.exists(), reason="needs tests/install-servers")
async def test_no_money_is_lost_with_the_coordinator_on_etcd(tmp_path: Path) -> None:
    figures = await run_briefly(tmp_path, "tests.soak.bank", "--minutes", "0.33", "--store", "etcd")
    assert figures["killed"]["members of etcd"] and figures["killed"]["nodes"]
    assert figures["initiators were told: it succeeded"]


async def test_transactions_continue_after_a_restart_of_all_nodes(tmp_path: Path) -> None:
    figures = await in_flight.soak(argparse.Namespace(transactions=500), tmp_path / "data")
    assert figures["most calls at once"] > 1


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
