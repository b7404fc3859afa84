"""Measures the time and the peak memory of converting a large snapshot of etcd, in both directions.

A real etcd is filled with random values, about a quarter of which overwrite earlier keys. Its snapshot is
restored, saved as a backup, exported, and restored by etcdutl. The first and the last etcd must have the same
hash of their history. The directory needs room for eight times --bytes.

    python -m tests.soak.conversion                                  2 GB, in values of 3,900 bytes
    python -m tests.soak.conversion --bytes 2e8 --value-bytes 50
"""

import argparse
import asyncio
import os
import sys
import time
from pathlib import Path
from random import Random
from typing import Any

from kvstore.client import Client, Put, Txn
from tests.soak.common import MB, parser_of, run, say
from tests.support.cluster.cluster import LocalCluster, etcd_version, started
from tests.support.cluster.migration import QUORUMLOG, restore, save

MEMORY_MB_MAX = 300
SLOW_S = 600.0
TXN_BYTES = 1_000_000
TXN_PUTS_MAX = 5_000
ETCD_FLAGS = ("--unsafe-no-fsync", f"--quota-backend-bytes={2**35}", f"--max-txn-ops={TXN_PUTS_MAX}")


async def fill(etcd: LocalCluster, size_bytes: float, value_bytes: int) -> int:
    """Write until the database has this size. Return the number of puts."""
    random, puts, written = Random(1), max(1, min(TXN_BYTES // value_bytes, TXN_PUTS_MAX)), 0
    async with Client(etcd.endpoints, timeout_s=SLOW_S) as client:
        while (await client.status(etcd.endpoints[0])).db_size_bytes < size_bytes:
            numbers = (each if each % 4 else each // 2 | 1 for each in range(written, written + puts))
            keys = {b"/registry/%016x" % (number * 0x9E3779B97F4A7C15 % 2**64) for number in numbers}
            await client.txn(Txn().then(*(Put(key, random.randbytes(value_bytes)) for key in sorted(keys))))
            written += len(keys)
    return written


async def hash_of(etcd: LocalCluster) -> int:
    async with Client(etcd.endpoints, timeout_s=SLOW_S) as client:
        return (await client.hash_kv(etcd.endpoints[0])).hash


async def measured(*words: str | Path) -> tuple[int, str]:
    """Run `quorumlog snapshot`. Return its peak resident memory in MB, with mapped files, and its figures."""
    say(f"snapshot {words[0]}")
    began_s = time.monotonic()
    pid = os.posix_spawn(QUORUMLOG, [QUORUMLOG, "snapshot", *map(str, words)], os.environ)
    _, status, usage = await asyncio.to_thread(os.wait4, pid, 0)
    assert status == 0, f"snapshot {words[0]} has failed"
    peak_mb, cpu_s = usage.ru_maxrss * 1024 // MB, usage.ru_utime + usage.ru_stime
    return peak_mb, f"{peak_mb} MB, {cpu_s:.0f} s of CPU time, {time.monotonic() - began_s:.0f} s in all"


async def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    figures: dict[str, Any] = {"etcd": etcd_version()}
    with LocalCluster(directory / "first", kind="etcd", size=1, extra_args=ETCD_FLAGS) as etcd:
        await started(etcd)
        figures["puts"] = await fill(etcd, arguments.bytes, arguments.value_bytes)
        expected, snapshot = await hash_of(etcd), await save(etcd)
    etcd.remove_data()
    data, backup, exported = (directory / name for name in ("data", "backup.snap", "exported.db"))
    restore_mb, figures["restore"] = await measured(
        "restore", snapshot, "--data-dir", data, "--bump-revision=0"
    )
    await measured("save", backup, "--data-dir", data)
    export_mb, figures["export"] = await measured("export", backup, exported)
    for name, file in (("etcds_snapshot", snapshot), ("our_backup", backup), ("the_export", exported)):
        figures[f"mb_of_{name}"] = file.stat().st_size // MB
    with LocalCluster(directory / "last", kind="etcd", size=1, extra_args=ETCD_FLAGS) as etcd:
        await restore(etcd, exported)
        assert await hash_of(etcd) == expected, "the history differs"
    assert max(restore_mb, export_mb) < MEMORY_MB_MAX, figures
    return figures


def main() -> int:
    parser = parser_of("conversion", __doc__)
    parser.add_argument("--bytes", type=float, default=2e9, help="the size of etcd's database")
    parser.add_argument("--value-bytes", type=int, default=3_900, help="the default fills etcd's pages")
    arguments = parser.parse_args()
    return run(arguments, "conversion", lambda directory: measure(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
