"""The rows P5 to P7 of the fault matrix: a leader that is stopped, and clocks that are wrong.

Here members run on loopback. libfaketime changes their clocks, and failpoints stop their event loops
(tests/support/cluster/failpoints.py).
"""

import asyncio
import contextlib
import functools
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

from tests.support.cluster.cluster import LocalCluster, Place, started, wait_until
from tests.support.cluster.failpoint_deaths import FailingCluster
from tests.support.cluster.judge import verify
from tests.support.cluster.peer_proxy import ProxiedCluster
from tests.support.cluster.workload import Workload

LOADED_WRITES = 50
STALL_S = 4.0
DELAYS_S = ((0.025, 0.125), (0.0, 2.0))
DELAYED_S = 10.0
CLOCK_READ_S = 1
"""How often a member reads the settings of its clock."""
PATIENCE_S = 60.0
JUMPS = ("+1h", "-1h", "+0", "+1h x2", "-1h x0.5", "+0")
"""Changes of the clock that tells the date, in the syntax of libfaketime."""


class ProcessRow(NamedTuple):
    number: str
    title: str
    run: Callable[[Path], Awaitable[list[str]]]
    is_long: bool = False


def library() -> Path:
    found = list(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"))
    assert found, "the Debian package libfaketime is not installed: see tests/install-servers"
    return found[0]


async def _stalled(directory: Path, point: str) -> list[str]:
    """Stop a leader's event loop at a failpoint. The others elect a new leader and write. The old leader
    must then answer correctly."""
    with FailingCluster(directory) as cluster:
        await started(cluster)
        await cluster.learn_ids()
        async with Workload(cluster, seed=5) as load:
            await load.wait_acknowledged(LOADED_WRITES)
            leader, before = await cluster.leader(), await cluster.term()
            await cluster.arm(leader, f"{point}=pause:{STALL_S:g}")

            async def replaced() -> bool:
                new = await cluster._claim((leader + 1) % 3), await cluster._claim((leader + 2) % 3)
                return any(new)

            await wait_until(replaced, f"somebody leads in place of {cluster.members[leader].name}")
            await load.wait_acknowledged(LOADED_WRITES)
            await cluster.wait_healthy()
            await load.wait_acknowledged(LOADED_WRITES)
            elections = await cluster.term() - before
        await verify(cluster, load.history)
        assert elections >= 1  # the stopped member may have been elected again
        cluster.remove_data()
    return [f"{elections} elections; {load.acknowledged} writes acknowledged, none lost, no reply stale"]


async def pause_before_a_read_is_answered(directory: Path) -> list[str]:
    return await _stalled(directory, "after-read")


async def stalled_loop(directory: Path) -> list[str]:
    return await _stalled(directory, "before-send")


def _verify_preloaded(cluster: LocalCluster) -> None:
    for member in cluster.members:
        assert library().name in Path(f"/proc/{member.pid}/maps").read_text(), (
            f"{member.name} has its own clock"
        )


async def clock_jumps(directory: Path) -> list[str]:
    """One member after the other gets a date that jumps by an hour in both directions, and a clock with
    half and double speed. Nothing may happen, because deadlines and elections use the monotonic clock."""
    clocks = [directory / f"clock{number}" for number in range(3)]
    directory.mkdir()
    for clock in clocks:
        clock.write_text("+0\n")

    def place(index: int) -> Place:
        environment = {
            "LD_PRELOAD": library(),
            "FAKETIME_TIMESTAMP_FILE": clocks[index],
            "FAKETIME_CACHE_DURATION": CLOCK_READ_S,
            "DONT_FAKE_MONOTONIC": 1,
        }
        return Place(prefix=("/usr/bin/env", *(f"{name}={value}" for name, value in environment.items())))

    with LocalCluster(directory / "cluster", place=place) as cluster:
        cluster.start()
        await cluster.wait_healthy(timeout_s=PATIENCE_S)
        _verify_preloaded(cluster)
        before = await cluster.term()
        async with Workload(cluster, seed=6) as load:
            for jump in JUMPS:
                for clock in clocks:
                    clock.write_text(f"{jump}\n")
                    await asyncio.sleep(2 * CLOCK_READ_S)
                    await load.wait_acknowledged(LOADED_WRITES // 10, PATIENCE_S)
            elections = await cluster.term() - before
        await verify(cluster, load.history)
        cluster.remove_data()
    return [f"{len(JUMPS)} jumps at each of 3 members: {load.acknowledged} writes, {elections} elections"]


async def clocks_of_different_speed(directory: Path) -> list[str]:
    """All clocks of a process, including the monotonic one, run at half, normal or double speed."""
    speeds = ("x0.5", "x1", "x2")

    def place(index: int) -> Place:
        return Place(prefix=("/usr/bin/env", f"LD_PRELOAD={library()}", f"FAKETIME=+0 {speeds[index]}"))

    with LocalCluster(directory, place=place) as cluster:
        cluster.start()
        await cluster.wait_healthy(timeout_s=PATIENCE_S)
        _verify_preloaded(cluster)
        before = await cluster.term()
        async with Workload(cluster, seed=7) as load:
            for _ in range(3):
                await load.wait_acknowledged(LOADED_WRITES, PATIENCE_S)
                leader = await cluster.leader()
                cluster.kill(leader)
                await load.wait_acknowledged(LOADED_WRITES, PATIENCE_S)
                cluster.start(leader)
                await cluster.wait_healthy(timeout_s=PATIENCE_S)
            elections = await cluster.term() - before
        await verify(cluster, load.history)
        cluster.remove_data()
    return [f"3 leaders killed: {load.acknowledged} writes, {elections} elections"]


class FarCluster(ProxiedCluster):
    """All members have the normal election timeout."""

    def command(self, index: int, **changed: str) -> list[str]:
        return [*super().command(index, **changed), "--election-timeout", "1000"]


async def long_lines(directory: Path) -> list[str]:
    """All messages between members are late: first by 25 to 125 ms, then by up to 2 s."""
    lines = []
    source = random.Random(7)
    with FarCluster(directory) as cluster:
        async with contextlib.AsyncExitStack() as stack:
            proxies = [await stack.enter_async_context(proxy) for proxy in cluster.proxies()]
            await started(cluster)
            async with Workload(cluster, seed=8) as load:
                for low_s, high_s in DELAYS_S:
                    before, acknowledged = await cluster.term(), load.acknowledged
                    for proxy in proxies:
                        proxy.delay_s = functools.partial(source.uniform, low_s, high_s)
                    await asyncio.sleep(DELAYED_S)
                    for proxy in proxies:
                        proxy.delay_s = lambda: 0.0
                    rate = (load.acknowledged - acknowledged) / DELAYED_S
                    await load.wait_acknowledged(LOADED_WRITES)
                    elections = await cluster.term() - before
                    delay = f"{low_s * 1000:.0f} to {high_s * 1000:.0f} ms"
                    lines.append(f"{delay}: {rate:.0f} writes/s, {elections} elections")
                await cluster.wait_healthy()
            await verify(cluster, load.history)
        cluster.close()
        cluster.remove_data()
    return lines


PROCESS_ROWS = (
    ProcessRow("N7", "long lines", long_lines, is_long=True),
    ProcessRow(
        "P5", "a pause after a read is confirmed and before it is answered", pause_before_a_read_is_answered
    ),
    ProcessRow("P6a", "the date jumps by an hour", clock_jumps, is_long=True),
    ProcessRow("P6b", "clocks of half and double speed", clocks_of_different_speed, is_long=True),
    ProcessRow("P7", "the event loop stands still for 2 s", stalled_loop, is_long=True),
)
