"""cluster.sh as a user sees it: what it prints and what it starts. tests/cli has the tests without nodes."""

import json
import time
from pathlib import Path

import pytest

from quorumlog_cli.commands.cluster import COMMANDS
from tests.support.cluster.script import Script, table_of
from tests.support.ports import port_block


def test_help_names_every_command(script: Script) -> None:
    text = script.ok("help")
    assert text == script.ok()
    for command in COMMANDS:
        assert f"\n  {command} " in text


def test_a_day_in_the_life(script: Script) -> None:
    """Start, use, kill the leader, restart it, stop and start again: no acknowledged write is lost."""
    table = table_of(script.ok("start"))
    assert [row["CLIENT"] for row in table.values()] == [
        f"http://127.0.0.1:{script.port + 10 * i}" for i in range(3)
    ]
    assert sorted(row["ROLE"] for row in table.values()) == ["follower", "follower", "leader"]
    pids = [row["PID"] for row in table.values()]
    assert [row["PID"] for row in table_of(script.ok("start", "3")).values()] == pids
    assert "has 3 nodes" in script.refused("start", "5")
    log, faults = script.directory / "n1" / "log", script.directory / "n1" / "data" / "faults.sock"
    assert "WARNING quorumlog.serve: fault injection is enabled" in log.read_text()
    assert faults.is_socket() and faults.stat().st_mode & 0o777 == 0o600

    script.ok("ctl", "put", "a", "before")
    leader = script.leader()
    assert script.ok("kill", str(leader)) == f"n{leader} is stopped\n"
    assert script.run("status").returncode == 1
    nodes = json.loads(script.run("status", "-o", "json").stdout)
    killed = nodes.pop(leader - 1)
    assert [killed[field] for field in ("name", "state", "pid", "role")] == [
        f"n{leader}",
        "stopped",
        None,
        None,
    ]
    assert all(str(node["pid"]) in pids and node["term"] > 0 and node["faults"] == "none" for node in nodes)
    script.ok("ctl", "put", "b", "without the leader")
    script.ok("restart", str(leader))
    url = f"127.0.0.1:{script.port + 10 * (leader - 1)}"
    assert script.ok("ctl", "--endpoints", url, "get", "b").split("\n")[1] == "without the leader"

    script.ok("stop")
    assert script.column("STATE") == ["stopped"] * 3
    assert not faults.exists()
    for node in (1, 2, 3):
        # Nodes once got two signals and ended immediately, without an answer to waiting clients.
        assert (script.directory / f"n{node}" / "log").read_text().endswith(" quorumlog.serve: stopped\n")
    table = table_of(script.ok("start"))
    assert not set(pids) & {row["PID"] for row in table.values()}
    assert script.ok("ctl", "get", "a").split("\n")[1] == "before"

    assert "n1 is running" in script.refused("wipe", "1")
    script.ok("wipe")
    assert not script.directory.exists()


@pytest.mark.slow
def test_start_resumes_what_is_paused(script: Script) -> None:
    script.ok("start", QUORUMLOG_CLUSTER_LABELS="zone=a zone=b,rack=1")
    pids = script.column("PID")
    script.ok("pause", "2")
    script.ok("start")
    assert script.column("STATE") == ["running"] * 3
    assert script.column("PID") == pids

    def labels() -> dict[str, dict[str, str]]:
        members = json.loads(script.ok("ctl", "ack", "show", "-o", "json"))["members"]
        return {member["name"]: member["labels"] for member in members}

    # each node commits its own version shortly after it begins to serve
    deadline = time.monotonic() + 30
    while len([1 for found in labels().values() if found]) < 2 and time.monotonic() < deadline:
        time.sleep(0.1)
    assert labels() == {"n1": {"zone": "a"}, "n2": {"rack": "1", "zone": "b"}, "n3": {}}


@pytest.mark.slow
def test_two_clusters_side_by_side(script: Script, tmp_path: Path) -> None:
    other = Script(tmp_path / "other", port_block())
    script.ok("start", "1")
    try:
        other.ok("start", "1")
        script.ok("ctl", "put", "name", "one")
        other.ok("ctl", "put", "name", "other")
        assert script.ok("ctl", "get", "name") == "name\none\n"
        other.ok("stop")
        assert script.column("STATE") == ["running"]
        # The script remembers the port. Another one for the same data is a mistake.
        assert "uses first port" in script.refused("status", QUORUMLOG_CLUSTER_PORT=str(other.port))
        assert script.ok("ctl", "get", "name", QUORUMLOG_CLUSTER_PORT="") == "name\none\n"
        # It also remembers a port for transactions that was chosen later.
        other.ok("start", QUORUMLOG_COORDINATOR_PORT=str(other.port + 5))
        assert other.ok("ctl", "tx", "list") == "No transaction matches.\n"
    finally:
        other.ok("wipe")


@pytest.mark.slow
def test_without_a_majority_one_node_still_restarts(script: Script) -> None:
    script.ok("start")
    script.ok("ctl", "put", "a", "b")
    for node in "123":
        script.ok("kill", node)
    assert "1 of 3 nodes are running, less than a majority" in script.ok("restart", "1")
    assert "less than a majority" not in script.ok("restart", "2")
    assert script.ok("ctl", "get", "a") == "a\nb\n"


@pytest.mark.slow
def test_a_cluster_begins_again_with_its_backup(script: Script, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.snap")
    script.ok("start", "1")
    script.ok("ctl", "put", "a", "before")
    had_transactions = "quorumlog/tx/format", '{"version":1,"cluster":"old"}'
    script.ok("ctl", "put", "--repair", *had_transactions)
    script.ok("ctl", "snapshot", "save", backup)
    script.ok("ctl", "put", "a", "after")
    assert "restore deletes nothing" in script.refused("restore", backup)
    assert script.ok("ctl", "get", "a") == "a\nafter\n"

    script.ok("wipe")
    printed = script.ok("restore", backup, "--bump-revision=0")
    assert printed.startswith(f"restored {backup}: revision 3\n")
    table, _, hint = printed.partition("Its distributed transactions are paused until ")
    assert sorted(row["ROLE"] for row in table_of(table).values()) == ["follower", "follower", "leader"]
    assert "tx resume" in hint
    assert "unfinished transactions: 0" in script.ok("ctl", "tx", "resume", "--yes")
    script.ok("kill", "leader")
    assert script.ok("ctl", "get", "a") == "a\nbefore\n"


@pytest.mark.slow
def test_a_node_that_dies_at_start_is_shown_with_its_log(script: Script) -> None:
    script.ok("start", "1")
    script.ok("stop")
    identity = script.directory / "n1" / "data" / "identity.json"
    json.loads(identity.read_text())
    identity.write_text("{")
    said = script.refused("start")
    assert "n1 is not serving: " in said
    assert "identity.json" in said and "quorumlog.serve: stopped" not in said
    assert script.column("STATE") == ["stopped"]
    assert "identity.json" in script.ok("logs", "1")


@pytest.mark.slow
def test_a_wiped_node_is_not_taken_back(script: Script) -> None:
    """The node could vote a second time in the same term, so the others compare the id of its directory."""
    script.ok("start")
    script.ok("kill", "3")
    assert "will not let it rejoin" in script.ok("wipe", "3")
    assert not (script.directory / "n3").exists()
    assert "refuses this member" in script.refused("restart", "3")
    script.ok("ctl", "put", "a", "still two of three")
    script.ok("replace", "3")
    assert script.column("STATE") == ["running"] * 3
    leader = script.leader()
    script.ok("kill", str(leader if leader != 3 else 1))  # now the cluster needs it
    assert script.ok("ctl", "get", "a") == "a\nstill two of three\n"


@pytest.mark.slow
def test_nodes_come_and_go(script: Script) -> None:
    script.ok("start")
    script.ok("ctl", "put", "a", "b")
    assert len(script.ok("add").splitlines()) == 5
    assert "n4 is the only" not in script.ok("kill", "4")
    script.ok("restart", "4")
    assert "n1 is removed" in script.ok("remove", "1")
    assert not (script.directory / "n1" / "data").exists()
    assert "was removed from the cluster" in (script.directory / "n1" / "log").read_text()
    assert list(script.table()) == ["n2", "n3", "n4"]
    assert "no node '1': this cluster has nodes 2, 3, 4" in script.refused("kill", "1", status=2)

    script.ok("stop")
    script.ok("start", "3")
    assert sorted(script.column("ROLE")) == ["follower", "follower", "leader"]
    assert script.ok("ctl", "get", "a") == "a\nb\n"
    assert f"127.0.0.1:{script.port}/" not in script.ok("ctl", "members")

    script.ok("add")  # the first free number
    assert list(script.table()) == ["n1", "n2", "n3", "n4"]
    url = f"127.0.0.1:{script.port}"
    assert script.ok("ctl", "--endpoints", url, "get", "a") == "a\nb\n"
    script.ok("remove", "3")
    script.ok("wipe")
    assert not script.directory.exists()


@pytest.mark.slow
def test_a_learner_has_no_vote(script: Script) -> None:
    script.ok("start", "1")
    assert "n1 is the only node" in script.refused("remove", "1")
    script.ok("add", "--learner")
    assert script.column("ROLE") == ["leader", "learner"]
    assert "was not added" in script.run("add").stderr
    assert "less than a majority" not in script.ok("restart", "2")
    script.ok("kill", "2")
    script.ok("ctl", "put", "a", "b")
    assert "less than a majority" not in script.ok("restart", "1")
