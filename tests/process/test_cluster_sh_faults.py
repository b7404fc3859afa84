"""`cluster.sh partition`, `cut` and similar commands on real processes: who serves, who refuses, and that
the cluster recovers."""

import asyncio
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import LocalCluster, run
from tests.support.cluster.script import Script

WAIT_S = 120.0
POLL_S = 0.1


def until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, f"not within {WAIT_S:g} s: {what}"
        time.sleep(POLL_S)


def endpoint(script: Script, node: int) -> str:
    return f"127.0.0.1:{script.port + 10 * (node - 1)}"


def at(script: Script, node: int, *arguments: str, timeout: str = "20s") -> tuple[int, str]:
    """Send a request to one node. Return the exit status and the output."""
    done = script.run("ctl", "--endpoints", endpoint(script, node), "--timeout", timeout, *arguments)
    return done.returncode, done.stdout + done.stderr


def hashes(script: Script, nodes: range) -> set[tuple[int, int]]:
    """Return the revisions and hashes of the nodes."""

    async def of(node: int) -> tuple[int, int]:
        async with Rpc(endpoint(script, node)) as rpc:
            answer = await rpc.hash_kv(0, timeout_s=5.0)
        return answer.header.revision, answer.hash

    async def of_all() -> set[tuple[int, int]]:
        return set(await asyncio.gather(*map(of, nodes)))

    return asyncio.run(of_all())


@pytest.mark.slow
def test_a_partition_of_two_and_three(script: Script) -> None:
    nodes = range(1, 6)
    script.ok("start", "5")
    script.ok("ctl", "put", "a", "before")
    leader = script.leader()
    # The leader and the next node are the minority.
    few = sorted({leader, leader % 5 + 1})
    many = [node for node in nodes if node not in few]
    printed = script.ok("partition", ",".join(map(str, few)))
    assert printed.startswith(f"cut: n{few[0]} n{few[1]} | ")
    names = ",".join(f"n{node}" for node in many)
    assert script.table()[f"n{few[0]}"]["FAULTS"] == f"cut={names}"
    assert script.column("FAULTS").count("cut=" + ",".join(f"n{node}" for node in few)) == 3

    assert at(script, many[0], "put", "a", "of the majority") == (0, "OK\n")
    assert at(script, many[1], "get", "a") == (0, "a\nof the majority\n")
    for node in few:
        status, said = at(script, node, "put", "a", "of the minority", timeout="3s")
        assert status in (3, 4), (status, said)
        assert at(script, node, "get", "a", timeout="1s")[0] == 3
        assert at(script, node, "get", "a", "--consistency", "s") == (0, "a\nbefore\n")

    # A restarted node has no faults, and the others keep theirs.
    said = script.ok("restart", str(few[1]))
    assert "network faults are active" in said
    assert script.table()[f"n{few[1]}"]["FAULTS"] == "none"
    assert at(script, few[1], "get", "a", timeout="1s")[0] == 3

    script.ok("pause", str(many[0]))
    assert f"n{many[0]} is paused, and keeps its faults" in script.refused("heal")
    script.ok("resume", str(many[0]))
    assert script.ok("heal") == "".join(f"n{node}  no faults\n" for node in nodes)
    for node in nodes:
        assert at(script, node, "get", "a") == (0, "a\nof the majority\n")
    until(lambda: len(hashes(script, nodes)) == 1, "all nodes are equal")


@pytest.mark.slow
def test_a_link_cut_in_one_direction_causes_no_new_term(script: Script) -> None:
    """A node that no longer hears the leader asks the others for an election. They still hear the leader,
    and refuse."""
    # On a busy machine this takes half a minute, and nothing else may cause a new term.
    script.ok("start", QUORUMLOG_ELECTION_TIMEOUT="4000")
    leader = script.leader()
    deaf, other = (node for node in (1, 2, 3) if node != leader)
    before = script.column("TERM")

    script.ok("cut", str(leader), str(deaf))
    assert script.table()[f"n{leader}"]["FAULTS"] == f"cut-to=n{deaf}"
    assert script.table()[f"n{deaf}"]["FAULTS"] == f"cut-from=n{leader}"
    until(lambda: script.table()[f"n{deaf}"]["ROLE"] == "no-leader", "it misses its leader")
    for value in ("x", "y"):
        assert at(script, other, "put", "a", value) == (0, "OK\n")
        # The others refuse it again and again, and each write takes some time in between.
        assert at(script, deaf, "get", "a", timeout="3s")[0] == 3
    assert script.column("TERM") == before
    assert script.leader() == leader

    script.ok("heal")
    assert at(script, deaf, "get", "a") == (0, "a\ny\n")
    assert script.column("TERM") == before

    # The other direction: its acknowledgements do not arrive, but nobody needs them.
    script.ok("cut", str(deaf), str(leader))
    assert at(script, other, "put", "a", "z") == (0, "OK\n")
    assert at(script, deaf, "get", "a", "--consistency", "s")[0] == 0
    script.ok("heal")
    assert at(script, deaf, "get", "a") == (0, "a\nz\n")
    assert script.column("TERM") == before and script.leader() == leader

    # A node with slow or lossy links still answers, and so do all others.
    script.ok("slow", str(deaf), "20")
    script.ok("flaky", str(other), "5")
    assert f"slow=20ms:n{min(leader, other)},n{max(leader, other)}" in script.ok("faults")
    for node in (1, 2, 3):
        assert at(script, node, "put", "a", str(node)) == (0, "OK\n")


@pytest.mark.ours
async def test_without_the_flag_there_is_no_fault_injection(shared: LocalCluster) -> None:
    data_dir = shared.members[0].data_dir
    assert not (data_dir / "faults.sock").exists()
    status, _, said = await run(
        sys.executable, "-m", "quorumlog", "fault", "heal", "--data-dir", str(data_dir)
    )
    assert status == 3 and "--enable-fault-injection" in said


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["partition", "1,1|2"], "node 1 appears twice"),
        (["cut", "1"], "cut takes FROM TO"),
        (["isolate", "7"], "no node '7'"),
    ],
)
def test_misuse_of_faults(script: Script, arguments: list[str], says: str) -> None:
    script.pretend(pid=1, started=-1)
    assert says in script.refused(*arguments, status=2)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("command", ["partition", "heal", "faults"])
def test_no_cluster_to_cut(script: Script, tmp_path: Path, command: str) -> None:
    assert "no cluster in" in script.refused(command)
