"""The producer, its relay and the consumer are killed before and after each step of the flow.

Then a second relay and a second consumer join, and all of them and the broker are killed at random moments.
The seed chooses the order of the deaths, and the fate of each order.
"""

import json
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest

from quorumlog import create_table, outbox
from tests.library.outbox.brokers import Broker, broker
from tests.library.outbox.flow import KEYS, STEPS
from tests.library.outbox.processes import DEADLINE_S, Process, ending
from tests.support.outbox_producer import Producer, connect_fast
from tests.support.ports import free_ports
from tests.support.servers import KINDS

__all__ = ["broker"]


def wait_until(condition: Callable[[], object], directory: Path) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, (directory / "log").read_text()[-3_000:]
        time.sleep(0.1)  # the polling interval


def run(directory: Path, all_ends: ExitStack, *arguments: str) -> Process:
    return all_ends.enter_context(ending(Process(directory, "tests.library.outbox.flow", *arguments)))


def kill_at_each_step(directory: Path, form: str, random: Random, all_ends: ExitStack) -> list[Process]:
    """Restart each process until it has died at all its steps. Then it stays alive."""
    deaths = {role: list(product(STEPS[role], ("before", "after"))) for role in ("shop", "relay", form)}
    for each in deaths.values():
        random.shuffle(each)

    def start(role: str) -> Process:
        return run(directory, all_ends, role, *(deaths[role][0] if deaths[role] else ()))

    processes = {role: start(role) for role in deaths}

    def restart_the_dead() -> bool:
        dead = [role for role, process in processes.items() if process.running.poll() is not None]
        for role in dead:
            assert processes[role].running.returncode == -signal.SIGKILL, (directory / "log").read_text()
            del deaths[role][0]
            processes[role] = start(role)
        return bool(dead)

    while any(deaths.values()):
        wait_until(restart_the_dead, directory)
    return list(processes.values())


def kill_at_random(directory: Path, victims: list[Any], account: Producer, random: Random) -> None:
    """Kill and restart each victim once, with some finished orders in between."""

    def finished() -> int:
        return account.select("SELECT COUNT(*) FROM quorumlog_outbox WHERE is_open = 0")[0][0]

    for victim in random.sample(victims, len(victims)):
        goal = finished() + random.randint(1, 15)
        wait_until(lambda goal=goal: finished() >= goal, directory)
        victim.kill()
        victim.start()


@pytest.fixture
def server(request: pytest.FixtureRequest, servers: Any) -> Iterator[Any]:
    """The kind and the directory of the account's database server; None for SQLite."""
    if request.param == "sqlite":
        yield None
        return
    running, drop = (
        servers(KINDS[request.param]),
        "DROP TABLE IF EXISTS quorumlog_outbox, dtm_barrier, payments",
    )
    running.execute(drop)
    yield request.param, str(running.directory)
    running.execute(drop)


def create_services(directory: Path, server: Any) -> tuple[Producer, Producer]:
    connect = (
        KINDS[server[0]].connection(server[1]) if server else partial(connect_fast, directory / "account.db")
    )
    shop, account = Producer(partial(connect_fast, directory / "shop.db")), Producer(connect)
    for service in (shop, account):
        create_table(service.connect)
    shop.execute("CREATE TABLE orders (number, fate, message_id)")
    shop.execute("CREATE TABLE cancellations (number, cause)")
    account.execute(
        f"CREATE TABLE payments (place {'SERIAL' if server else 'INTEGER PRIMARY KEY'}, number INTEGER)"
    )
    return shop, account


@pytest.mark.slow
@pytest.mark.parametrize(
    ("broker", "server", "form", "shares", "seed"),
    [
        ("kafka", "sqlite", "participant", False, 1),
        ("rabbitmq-classic", "sqlite", "participant", False, 2),
        ("rabbitmq4-quorum", "sqlite", "batches", True, 3),
        ("kafka", "postgres", "function", False, 4),
        ("kafka", "postgres", "batches", True, 5),
        ("kafka", "mysql", "function", False, 6),
        ("kafka", "mysql", "function", True, 7),  # where each message runs alone all the same
    ],
    indirect=["broker", "server"],
)
def test_each_order_ends_paid_or_reversed(
    broker: Broker, server: Any, form: str, shares: bool, seed: int, tmp_path: Path, monkeypatch
) -> None:
    shop, account = create_services(tmp_path, server)
    ports = dict(zip(("shop", "account"), free_ports(2), strict=True))
    flow = {"seed": seed, "source": broker.url, "broker": broker.settings, "server": server, "shares": shares}
    monkeypatch.setenv("FLOW", json.dumps(flow | ports))

    def has_ended() -> bool:
        [(received,)] = account.select("SELECT COUNT(*) FROM quorumlog_outbox")
        return received >= len(orders) and shop.is_done() and account.is_done()

    with ExitStack() as all_ends:
        processes = kill_at_each_step(tmp_path, form, Random(seed), all_ends)
        processes += [run(tmp_path, all_ends, role) for role in ("relay", form)]
        kill_at_random(tmp_path, [broker.server, *processes], account, Random(seed))
        (tmp_path / "closed").touch()
        wait_until((tmp_path / "sold").exists, tmp_path)
        orders = shop.select("SELECT * FROM orders ORDER BY number")
        wait_until(has_ended, tmp_path)

    paid = [number for (number,) in account.select("SELECT number FROM payments ORDER BY place")]
    cancellations = shop.select("SELECT number, cause FROM cancellations ORDER BY rowid")
    cancelled, causes = [number for number, _ in cancellations], dict(cancellations)
    assert paid and sorted(paid + cancelled) == [number for number, _, _ in orders]
    by_key = partial(sorted, key=lambda number: number % KEYS)
    assert (by_key(paid), by_key(cancelled)) == (by_key(sorted(paid)), by_key(sorted(cancelled)))
    for number, fate, message_id in orders:
        [sent] = outbox.find(shop.connect, message_id)
        [received] = outbox.find(account.connect, message_id, consumer="account")
        if number in paid:
            assert fate not in ("refuse", "fail")
            assert (sent.state, received.state) == ("delivered", "processed")
        else:
            assert causes[number] == "failed" or (causes[number], fate) == ("refused", "refuse")
            assert (
                (sent.state, sent.cause) == (received.state, received.cause) == ("reversed", causes[number])
            )
