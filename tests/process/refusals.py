"""Starts a member that must refuse its data directory."""

from tests.support.cluster.cluster import LocalCluster


async def refusal(cluster: LocalCluster, index: int, **changed: str) -> str:
    """Start a member that must refuse to start, and return its message."""
    log_path = cluster.members[index].log_path
    before = log_path.stat().st_size if log_path.exists() else 0
    cluster.start(index, **changed)
    status = await cluster.wait_exit(index)
    text = log_path.read_bytes()[before:].decode()
    assert status not in (0, None) and status > 0, f"status {status}, and says:\n{text}"
    assert "Traceback" not in text, f"a refusal is no crash:\n{text}"
    return text
