"""Where commands send their requests if the user names no address, or only a dead node."""

import os
import socket
from pathlib import Path

import pytest

from quorumlog.initiator import DEFAULT_URLS
from quorumlog_cli import main as cli
from quorumlog_cli.cluster import defaults, record
from quorumlog_cli.cluster.defaults import default_coordinator_urls, default_endpoints
from quorumlog_cli.cluster.numbering import is_listening
from quorumlog_cli.cluster.record import Cluster, other_local_nodes
from quorumlog_cli.console.exits import UsageError
from tests.support.endpoints import refusing_endpoint
from tests.support.ports import free_port

PORT, COORDINATOR_PORT = "QUORUMLOG_CLUSTER_PORT", "QUORUMLOG_COORDINATOR_PORT"


@pytest.fixture(autouse=True)
def listening(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """The ports that count as taken. No test connects to a default port."""
    ports: set[int] = set()
    monkeypatch.setattr(defaults, "is_listening", ports.__contains__)
    return ports


@pytest.fixture
def environ(tmp_path: Path) -> dict[str, str]:
    return {"QUORUMLOG_CLUSTER_DIR": str(tmp_path)}


def pretend(cluster: Cluster, *running: int) -> None:
    cluster.save()
    for node in map(cluster.node, running):
        node.home.mkdir()
        node.write_pid(os.getpid())


def three_nodes(directory: Path, port: int = 2379, coordinator_port: int = 36789) -> Cluster:
    return Cluster(directory, "", port, coordinator_port, "token", 3, numbers=[1, 2, 3])


def ports_of(addresses: list[str]) -> list[int]:
    return [int(address.rpartition(":")[2]) for address in addresses]


@pytest.mark.parametrize(
    ("first", "running", "chosen", "taken", "ports"),
    [
        pytest.param(2379, [1, 2, 3], "", {2379}, [2379], id="a node that answers is not failed over from"),
        pytest.param(2379, [2, 3], "", set(), [2379, 2389, 2399], id="n1 was killed"),
        pytest.param(2379, [3], "", set(), [2379, 2399], id="n2's port may be another store's"),
        pytest.param(2379, [2, 3], "", {2379}, [2379], id="another store has taken n1's port"),
        pytest.param(2379, [], "", set(), [2379], id="the cluster is stopped"),
        pytest.param(5000, [1, 2, 3], "", set(), [2379], id="the cluster is elsewhere"),
        pytest.param(5000, [1, 2, 3], "5000", {2379, 5000}, [5000], id="the port was chosen"),
        pytest.param(5000, [2], "5000", {2379}, [5000, 5010], id="its n1 was killed"),
        pytest.param(2379, [1, 2, 3], "5000", {2379}, [5000], id="the directory has another cluster"),
        pytest.param(2379, [], "tcp://10.0.0.1:5000", set(), [2379], id="a variable of Kubernetes"),
    ],
)
def test_the_endpoints(tmp_path: Path, environ, listening, first, running, chosen, taken, ports) -> None:
    pretend(three_nodes(tmp_path, first), *running)
    listening |= taken
    assert ports_of(default_endpoints(environ | {PORT: chosen})) == ports


def test_without_a_readable_record_no_other_port_is_tried(tmp_path: Path, environ) -> None:
    assert default_endpoints(environ) == ["127.0.0.1:2379"]
    (tmp_path / "cluster").write_text("damaged")
    assert default_endpoints(environ) == ["127.0.0.1:2379"]


@pytest.mark.parametrize("default", [default_endpoints, default_coordinator_urls])
def test_a_mistyped_port_does_not_lead_to_another_store(environ, default) -> None:
    with pytest.raises(UsageError, match=f"{PORT} is not a port"):
        default(environ | {PORT: "33 79"})


def test_the_coordinator_without_a_local_cluster(environ) -> None:
    for nothing in ({}, {PORT: "2379"}, {COORDINATOR_PORT: "tcp://10.0.0.1:36789"}):
        assert default_coordinator_urls(environ | nothing) == DEFAULT_URLS.split(",")
    assert ports_of(default_coordinator_urls(environ | {PORT: "5000"})) == [5002]
    assert ports_of(default_coordinator_urls(environ | {PORT: "5000", COORDINATOR_PORT: "6000"})) == [6000]


@pytest.mark.parametrize(("running", "ports"), [([2], [6000, 6010, 6020]), ([], [36789, 36799, 36809])])
def test_the_coordinator_is_where_the_running_cluster_has_it(tmp_path: Path, environ, running, ports) -> None:
    pretend(three_nodes(tmp_path, coordinator_port=6000), *running)
    assert ports_of(default_coordinator_urls(environ)) == ports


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
def test_only_the_cluster_that_was_meant(tmp_path: Path, environ, asked: list[str], ports: list[int]) -> None:
    pretend(Cluster(tmp_path, "", 5000, 6000, "token", 3, numbers=[2, 4, 5], removed=[1]), 2, 4, 5)
    assert ports_of(other_local_nodes(asked, environ)) == ports


def test_the_doctor_examines_the_other_nodes(etcd: str, monkeypatch: pytest.MonkeyPatch, capfd) -> None:
    monkeypatch.setattr(record, "other_local_nodes", lambda asked: [etcd])
    with refusing_endpoint() as dead:
        assert cli.main(["doctor", "--tolerance", "--endpoints", dead]) == 0
    out, _ = capfd.readouterr()
    assert out == "all is well\nlosing one member can stop the cluster\n"


def test_only_a_listener_takes_a_port() -> None:
    port = free_port()
    with socket.socket() as own:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a free port may be in TIME_WAIT
        own.bind(("127.0.0.1", port))
        assert not is_listening(port)
        own.listen()
        assert is_listening(port)
