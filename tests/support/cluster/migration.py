"""Moves a cluster's data into a new one, with the commands of docs/operations/migrating-from-etcd.md."""

from functools import partial
from pathlib import Path

import aiohttp

from tests.support.cluster.cluster import ClusterError, LocalCluster, command_of, etcd_tool, run, wait_until

QUORUMLOG = command_of("quorumlog")[0]

_RESTORE_FLAGS = (
    *("--name", "--data-dir", "--initial-advertise-peer-urls"),
    *("--initial-cluster", "--initial-cluster-token"),
)


async def must(*command: str | Path) -> str:
    """Run a command, and return its output. Raises ClusterError if it fails."""
    words = [str(word) for word in command]
    status, output, errors = await run(*words)
    if status:
        raise ClusterError(f"{' '.join(words)}: {errors}")
    return output


async def save(cluster: LocalCluster, *flags: str) -> Path:
    """Return a new snapshot of `cluster` in etcd's format. `flags` are those of the client that saves it."""
    file, flags = cluster.directory / "etcd.db", (f"--endpoints={cluster.endpoints[0]}", *flags)
    if cluster.kind == "etcd":
        await must(etcd_tool("etcdctl"), "snapshot", "save", file, *flags)
    else:
        backup = cluster.directory / "backup.snap"
        await must(QUORUMLOG, "snapshot", "save", backup, *flags)
        await must(QUORUMLOG, "snapshot", "export", backup, file)
        await must(etcd_tool("etcdutl"), "snapshot", "status", file)  # which runs bbolt's own checks
    return file


async def restore(cluster: LocalCluster, file: Path, *flags: str) -> None:
    """Restore all members of a cluster that has never run, start them, and wait until they have a leader."""
    tool = etcd_tool("etcdutl") if cluster.kind == "etcd" else QUORUMLOG
    for index in range(len(cluster.members)):
        serve = cluster.command(index)
        identity = [f"{flag}={serve[serve.index(flag) + 1]}" for flag in _RESTORE_FLAGS]
        await must(tool, "snapshot", "restore", file, *identity, *flags)
    cluster.start()
    for endpoint in cluster.endpoints:
        await wait_until(partial(_is_healthy, endpoint), f"{endpoint} is healthy", poll_s=0.1)


async def _is_healthy(endpoint: str) -> bool:
    """This needs no login, unlike `wait_healthy`."""
    try:
        async with aiohttp.request("GET", f"http://{endpoint}/health") as response:
            return response.status == 200
    except aiohttp.ClientError:
        return False


async def move(source: LocalCluster, target: LocalCluster, *flags: str) -> None:
    """Save `source`, stop it, and start `target` with its data."""
    file = await save(source, *flags)
    source.kill(*source.running())
    await restore(target, file, *([] if target.kind == "etcd" else ["--bump-revision=0"]))
