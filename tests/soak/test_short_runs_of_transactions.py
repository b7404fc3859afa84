"""Short versions of the coordinator's long runs."""

import argparse
from pathlib import Path

import pytest

from tests.soak import bank, etcd_space, in_flight
from tests.soak.common import run_briefly
from tests.support.cluster import netns
from tests.support.servers import KINDS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("model", ["saga", "workflow"])
async def test_the_space_in_etcd_is_measured(tmp_path: Path, model: str) -> None:
    """The payload is 20,000 random bytes in hexadecimal, so no compression makes it smaller than that."""
    arguments = argparse.Namespace(transactions=50, model=model, steps=1, payload_bytes=40_000)
    figures = await etcd_space.measure(arguments, tmp_path)
    assert figures["bytes_of_its_tombstone"] < 20_000 < figures["bytes_of_a_finished_transaction"]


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


async def test_no_money_is_lost_over_grpc(tmp_path: Path) -> None:
    databases = "postgres,postgres" if KINDS["postgres"].program else "sqlite,sqlite,sqlite"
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
