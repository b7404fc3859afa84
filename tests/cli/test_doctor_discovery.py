"""`quorumlog doctor` finds the other nodes of a local cluster when the one that it asks is dead."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorumlog_cli import main as cli
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.doctor import discovery
from quorumlog_cli.doctor.discovery import other_local_nodes
from tests.support.endpoints import refusing_endpoint


@pytest.mark.parametrize(
    ("asked", "ports"),
    [
        (["127.0.0.1:5010"], [5030, 5040]),
        (["localhost:5010", "127.0.0.1:5030"], [5040]),
        (["127.0.0.1:5000"], [5010, 5030, 5040]),  # it was removed
        (["127.0.0.1:2379"], []),
        (["db.example:5010"], []),
    ],
)
def test_only_the_cluster_that_was_meant(tmp_path: Path, asked: list[str], ports: list[int]) -> None:
    Cluster(tmp_path, "", 5000, 6000, "token", 3, numbers=[2, 4, 5], gone=[1]).save()
    found = other_local_nodes(asked, {"QUORUMLOG_CLUSTER_DIR": str(tmp_path)})
    assert found == [f"127.0.0.1:{port}" for port in ports]


def test_without_a_readable_record(tmp_path: Path) -> None:
    environ = {"QUORUMLOG_CLUSTER_DIR": str(tmp_path)}
    assert other_local_nodes(["127.0.0.1:2379"], environ) == ["127.0.0.1:2389", "127.0.0.1:2399"]
    (tmp_path / "cluster").write_text("damaged")
    assert other_local_nodes(["127.0.0.1:2379"], environ) == []


def test_the_other_nodes_are_examined(etcd: str, monkeypatch: pytest.MonkeyPatch, capfd) -> None:
    monkeypatch.setattr(discovery, "other_local_nodes", lambda asked: [etcd])
    with refusing_endpoint() as dead:
        assert cli.main(["doctor", "--endpoints", dead]) == 0
    assert capfd.readouterr().out == "all is well\n"
