"""Benchmark `transact` on quorumlog against `concurrency.STM` of etcd's Go client on etcd.

Each client moves money between two random accounts, one transfer at a time. A ratio above 1 means that
quorumlog commits more transfers a second.
"""

import asyncio
import os
import random
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from itertools import batched, cycle, islice
from pathlib import Path
from statistics import median

import uvloop

from bench import runner
from bench.reports import Report, ratio
from bench.workloads import OURS, PEER, program
from bench.workloads.catalog import Clients, Keys, LoadSpec
from bench.workloads.systems import System, fresh_system
from kvstore.client import Client, ClientError, Put, Transaction, Txn
from quorumlog_cli.bench.driver import DriverError

SCHEMA = "quorumlog-bench-transfers/1"
PREFIX = "/accounts/"
WARM_UP_S = 0.15
TIMEOUT_S = 60.0


def _accounts(keys: Keys) -> list[str]:
    return [f"{keys.prefix}{number:08}" for number in range(keys.count)]


async def _open_accounts(endpoint: str, keys: Keys) -> None:
    async with Client(endpoint, timeout_s=TIMEOUT_S) as client:
        for accounts in batched(_accounts(keys), 100, strict=False):
            await client.txn(Txn().then(*(Put(account, "0") for account in accounts)))


async def _transfer_until(client: Client, accounts: Sequence[str], end_s: float) -> int:
    """Return the number of transfers."""

    async def transfer(tx: Transaction) -> None:
        for account, change in changes:
            kv = await tx.get(account)
            assert kv is not None
            tx.put(account, str(int(kv.value) + change))

    count = 0
    while time.perf_counter() < end_s:
        changes = list(zip(random.sample(accounts, 2), (-1, 1), strict=True))
        await client.transact(transfer)
        count += 1
    return count


async def _transact(endpoints: Sequence[str], spec: LoadSpec, duration_s: float) -> Report:
    """Do with `transact` what generator/transfers.go does with the STM."""
    shape, accounts = spec.clients, _accounts(spec.keys)
    async with AsyncExitStack() as stack:
        connections = [
            await stack.enter_async_context(Client(endpoint, timeout_s=TIMEOUT_S))
            for endpoint in islice(cycle(endpoints), shape.connections)
        ]
        clients = list(islice(cycle(connections), shape.count))
        for phase_s in WARM_UP_S, duration_s:
            begun_s = time.perf_counter()
            loops = (_transfer_until(client, accounts, begun_s + phase_s) for client in clients)
            ok = sum(await asyncio.gather(*loops))
        seconds = time.perf_counter() - begun_s
        if sum(int(kv.value) for kv in await clients[0].get_prefix(spec.keys.prefix)):
            raise DriverError("the transfers have changed the total")
    return {"ok": ok, "seconds": seconds, "throughput_per_s": ok / seconds}


def _measure(system: System, spec: LoadSpec, duration_s: float) -> Report:
    if system.name == PEER:
        return system.run(spec, duration_s)
    os.sync()
    leader, cluster = system.pauser.resume(), system.cluster
    endpoints = [cluster.endpoints[index] for index in (leader, *cluster.others(leader))]
    try:
        return uvloop.run(_transact(endpoints, spec, duration_s))
    except ClientError as error:
        raise DriverError(f"{system.name}: {error}") from None
    finally:
        system.pauser.pause()


def summarize(report: Report) -> str:
    if not report["ratio"]:
        return "No round was completed."
    ours, peer = (
        median(each["figures"][kind]["throughput_per_s"] for each in report["rounds"])
        for kind in (OURS, PEER)
    )
    ratios = "{median:.2f} ({min:.2f} to {max:.2f})".format(**report["ratio"])
    return f"Transfers a second: {ours:,.0f} with transact, {peer:,.0f} with etcd's STM. Ratio: {ratios}."


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=5)
    parser.prog = "python -m bench.workloads.transfers"
    for flag, default, text in (
        ("--keys", 100, "accounts"),
        ("--clients", 20, "concurrent transfers"),
        ("--connections", 3, "connections that they share, to the members in turn"),
        ("--duration", 3, "seconds of one measurement"),
    ):
        parser.add_argument(
            flag, type=runner.positive_int, default=default, help=f"{text} (default {default})"
        )
    arguments = parser.parse_args(argv)
    if arguments.keys < 2:
        parser.error("a transfer needs two accounts")
    report: Report = {"schema": SCHEMA, "settings": runner.settings(arguments), "rounds": [], "ratio": None}
    spec = LoadSpec(
        "transfers", Keys(PREFIX, arguments.keys), Clients(arguments.clients, arguments.connections)
    )

    def measure(generator: Path) -> None:
        with ExitStack() as stack:
            systems = []
            for kind in OURS, PEER:
                system = stack.enter_context(fresh_system(kind, generator, arguments.directory))
                asyncio.run(_open_accounts(system.cluster.endpoints[system.pauser.resume()], spec.keys))
                system.pauser.pause()
                systems.append(system)
            for number, order in enumerate(runner.alternating(systems, arguments.rounds), 1):
                runner.progress(f"round {number}")
                figures = {each.name: _measure(each, spec, arguments.duration) for each in order}
                report["rounds"].append({"figures": figures})
                report["ratio"] = ratio(report["rounds"], OURS, PEER, lambda each: each["throughput_per_s"])

    return program.run(arguments, report, measure, summarize)


if __name__ == "__main__":
    sys.exit(main())
