"""Saves and restores backups with the real commands."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.cluster.cluster import LocalCluster, run

QUORUMLOG = str(Path(sys.executable).with_name("quorumlog"))


async def snapshot(*arguments: object, status: int = 0) -> tuple[str, str]:
    """Run `quorumlog snapshot ...`. Return its output and its error output."""
    found, out, err = await run(QUORUMLOG, "snapshot", *map(str, arguments))
    assert found == status, (found, out, err)
    if status:
        assert err.startswith("quorumlog snapshot") and err.count("\n") == 1, err
    return out, err


async def restore(cluster: LocalCluster, index: int, file: Path, *more: str, status: int = 0) -> str:
    member = cluster.members[index]
    flags = {
        "--name": member.name,
        "--data-dir": str(member.data_dir),
        "--initial-cluster": ",".join(f"{one.name}={one.peer_url}" for one in cluster.members),
        "--initial-cluster-token": cluster.token,
        "--initial-advertise-peer-urls": member.peer_url,
    }
    words = [word for pair in flags.items() for word in pair]
    return (await snapshot("restore", file, *words, *more, status=status))[1]
