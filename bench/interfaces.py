"""Benchmark the CLI, the two Python clients and the JSON gateway against their etcd equivalents.

Measurements alternate between three-member clusters of quorumlog and etcd. The equivalents are etcdctl,
aetcd, a plain grpcio stub, and etcd's gateway. A ratio above 1 means that quorumlog is faster.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import aetcd
import grpc

from bench import runner
from bench.paused_cluster import PausedCluster
from bench.reports import Report, markdown, ratio
from bench.workloads import OURS, PEER
from kvstore.client import Client, Put, SyncClient, Txn, prefix_range
from quorumlog_cli.bench.driver import DriverError
from tests.support.cluster.cluster import HANG_S, etcd_tool

SCHEMA = "quorumlog-bench-interfaces/1"
KEY = b"key"
VALUE = os.urandom(256)
FILL_PREFIX = b"fill/"
FILL_KEYS = 100
"""Keys in each txn. etcd accepts up to 128 operations."""


class Target(NamedTuple):
    """The leader of a cluster, and a directory for files."""

    is_ours: bool
    endpoint: str
    directory: Path


async def _write_keys(endpoint: str, keys: int) -> None:
    """Fill the store, with several txns in flight."""
    batch_starts = iter(range(0, keys, FILL_KEYS))
    async with Client(endpoint, timeout_s=HANG_S) as client:

        async def write() -> None:
            for first in batch_starts:
                numbers = range(first, min(first + FILL_KEYS, keys))
                await client.txn(Txn().then(*(Put(FILL_PREFIX + b"%09d" % n, VALUE) for n in numbers)))

        await asyncio.gather(*(write() for _ in range(8)))


def _command(ours: str, etcd_args: str, target: Target) -> float:
    program = Path(sys.executable).with_name("quorumlog") if target.is_ours else etcd_tool("etcdctl")
    args = (ours if target.is_ours else etcd_args).split()
    begun_s = time.perf_counter()
    done = subprocess.run(
        [program, f"--endpoints={target.endpoint}", *args],
        cwd=target.directory,
        env={},  # environment variables would change the options of both programs
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        check=False,
    )
    if done.returncode:
        raise DriverError(f"{program} {' '.join(args)}: {done.stderr.strip()}")
    return time.perf_counter() - begun_s


def _asyncio(call: Callable[[Any], Awaitable[object]], calls: int, tasks: int, target: Target) -> float:
    async def repeat(client: Any) -> None:
        for _ in range(calls // tasks):
            await call(client)

    async def measure() -> float:
        host, port = target.endpoint.split(":")
        client = (
            Client(target.endpoint, timeout_s=HANG_S)
            if target.is_ours
            else aetcd.Client(host, int(port), options={"grpc.max_receive_message_length": -1})
        )
        async with client:
            await client.get(KEY)  # connects
            begun_s = time.perf_counter()
            await asyncio.gather(*(repeat(client) for _ in range(tasks)))
            return (time.perf_counter() - begun_s) / calls

    return asyncio.run(measure())


async def _list(client: Any) -> list[bytes]:
    return [kv.value for kv in await client.get_prefix(FILL_PREFIX)]  # aetcd converts a key when it is used


@contextmanager
def _blocking_calls(target: Target) -> Iterator[dict[str, Callable[[], object]]]:
    if target.is_ours:
        with SyncClient(target.endpoint, timeout_s=HANG_S) as client:
            yield {"put": lambda: client.put(KEY, VALUE), "get": lambda: client.get(KEY)}
        return
    with grpc.insecure_channel(target.endpoint) as channel:
        stub = aetcd.rpc.KVStub(channel)
        yield {
            "put": lambda: stub.Put(aetcd.rpc.PutRequest(key=KEY, value=VALUE), HANG_S),
            "get": lambda: stub.Range(aetcd.rpc.RangeRequest(key=KEY), HANG_S),
        }


def _blocking(name: str, calls: int, threads: int, target: Target) -> float:
    with _blocking_calls(target) as by_name, ThreadPoolExecutor(threads) as pool:
        by_name["get"]()  # connects
        begun_s = time.perf_counter()
        list(pool.map(lambda _: [by_name[name]() for _ in range(calls // threads)], range(threads)))
        return (time.perf_counter() - begun_s) / calls


def _gateway(method: str, fields: dict[str, bytes], calls: int, target: Target) -> float:
    body = json.dumps({name: b64encode(value).decode() for name, value in fields.items()}).encode()
    with closing(HTTPConnection(target.endpoint, timeout=HANG_S)) as connection:
        connection.connect()
        begun_s = time.perf_counter()
        for _ in range(calls):
            connection.request("POST", f"/v3/kv/{method}", body)
            response = connection.getresponse()
            text = response.read()
            if response.status != 200:
                raise DriverError(f"{target.endpoint}/v3/kv/{method}: {text!r}")
        return (time.perf_counter() - begun_s) / calls


_ALL = f"{FILL_PREFIX.decode()} --prefix"
_RANGE = dict(zip(("key", "range_end"), prefix_range(FILL_PREFIX), strict=True))
ROWS: dict[str, Callable[[Target], float]] = {
    "command: put": partial(_command, "put greeting hello", "put greeting hello"),
    "command: get": partial(_command, "get greeting", "get greeting"),
    "command: list": partial(_command, f"get {_ALL}", f"get {_ALL}"),
    "command: list as JSON": partial(_command, f"get {_ALL} -o json", f"get {_ALL} -w json"),
    "command: export": partial(_command, f"export {_ALL}", f"get {_ALL} -w json"),
    "command: backup": partial(_command, "snapshot save backup --force", "snapshot save backup"),
    "asyncio: put": partial(_asyncio, lambda client: client.put(KEY, VALUE), 300, 1),
    "asyncio: get": partial(_asyncio, lambda client: client.get(KEY), 600, 1),
    "asyncio: put, 64 tasks": partial(_asyncio, lambda client: client.put(KEY, VALUE), 2560, 64),
    "asyncio: get, 64 tasks": partial(_asyncio, lambda client: client.get(KEY), 2560, 64),
    "asyncio: list": partial(_asyncio, _list, 1, 1),
    "blocking: put": partial(_blocking, "put", 300, 1),
    "blocking: get": partial(_blocking, "get", 600, 1),
    "blocking: put, 16 threads": partial(_blocking, "put", 1600, 16),
    "blocking: get, 16 threads": partial(_blocking, "get", 1600, 16),
    "gateway: put": partial(_gateway, "put", {"key": KEY, "value": VALUE}, 300),
    "gateway: get": partial(_gateway, "range", {"key": KEY}, 600),
    "gateway: list": partial(_gateway, "range", _RANGE, 1),
}
"""The measurement for each row, which returns seconds per call. Gets read the key that the puts wrote."""


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=3)
    parser.prog = "python -m bench.interfaces"
    parser.add_argument(
        "--keys", type=runner.positive_int, default=100_000, help="keys in a list (default 100000)"
    )
    return runner.run(_measure, parser.parse_args(argv), starts_etcd=True)


def _measure(arguments: argparse.Namespace) -> runner.Result:
    rounds: dict[str, list[Report]] = {
        row: [{"figures": {}} for _ in range(arguments.rounds)] for row in ROWS
    }
    with ExitStack() as stack:
        systems = []
        for kind in (OURS, PEER):
            runner.progress(f"{kind}: writing {arguments.keys:,} keys")
            temporary = runner.temporary_cluster(arguments.directory, kind=kind, has_sessions=False)
            cluster = stack.enter_context(temporary)
            turns = PausedCluster(cluster)
            turns.open()
            asyncio.run(_write_keys(cluster.endpoints[turns.resume()], arguments.keys))
            turns.pause()
            systems.append((cluster, turns))
        for number, order in enumerate(runner.alternating(systems, arguments.rounds)):
            for cluster, turns in order:
                runner.progress(f"round {number + 1}: {cluster.kind}")
                target = Target(cluster.kind == OURS, cluster.endpoints[turns.resume()], cluster.directory)
                for row, measure in ROWS.items():
                    os.sync()  # so that this row does not wait for the previous row's writes
                    rounds[row][number]["figures"][cluster.kind] = {"ok": 1, "seconds": measure(target)}
                turns.pause()
    points = [point(row, measured) for row, measured in rounds.items()]
    report = {"schema": SCHEMA, "settings": runner.settings(arguments), "points": points}
    return runner.Result(as_text(points), report)


def point(row: str, rounds: list[Report]) -> Report:
    """Return a row of the report."""
    return {"name": row, "rounds": rounds, "ratio": ratio(rounds, PEER, OURS, lambda entry: entry["seconds"])}


def as_text(points: Sequence[Report]) -> str:
    rows = [["interface", "quorumlog, ms per call", "peer", "ratio (range)"]]
    for entry in points:
        times_s = (
            median(round_["figures"][kind]["seconds"] for round_ in entry["rounds"]) for kind in (OURS, PEER)
        )
        times = (f"{1000 * time_s:,.{2 if time_s < 0.01 else 0}f}" for time_s in times_s)
        rows.append([entry["name"], *times, "{median:.2f} ({min:.2f} to {max:.2f})".format(**entry["ratio"])])
    overall = median(entry["ratio"]["median"] for entry in points)
    return f"{markdown(rows)}\n\nThe median of these ratios is {overall:.2f}."


if __name__ == "__main__":
    sys.exit(main())
