"""`cluster.sh partition`, `cut` and similar commands on real processes: what they print, and that they take
effect. tests/partitions has what a cluster guarantees under such faults."""

import sys
from pathlib import Path

import pytest

from tests.support.cluster.cluster import LocalCluster, run
from tests.support.cluster.script import Script


def endpoint(script: Script, node: int) -> str:
    return f"127.0.0.1:{script.port + 10 * (node - 1)}"


def at(script: Script, node: int, *arguments: str, timeout: str = "20s") -> tuple[int, str]:
    """Send a request to one node. Return the exit status and the output."""
    done = script.run("ctl", "--endpoints", endpoint(script, node), "--timeout", timeout, *arguments)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
def test_a_partition_of_two_and_three(script: Script) -> None:
    nodes = range(1, 6)
    script.ok("start", "5")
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
    assert at(script, few[0], "get", "a", timeout="1s")[0] == 3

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


@pytest.mark.slow
def test_faults_of_single_links(script: Script) -> None:
    script.ok("start")
    leader = script.leader()
    deaf, other = (node for node in (1, 2, 3) if node != leader)

    script.ok("cut", str(leader), str(deaf))
    assert script.table()[f"n{leader}"]["FAULTS"] == f"cut-to=n{deaf}"
    assert script.table()[f"n{deaf}"]["FAULTS"] == f"cut-from=n{leader}"
    assert at(script, other, "put", "a", "x") == (0, "OK\n")
    script.ok("heal")

    # The other direction: its acknowledgements do not arrive, but nobody needs them.
    script.ok("cut", str(deaf), str(leader))
    assert at(script, other, "put", "a", "z") == (0, "OK\n")
    assert at(script, deaf, "get", "a", "--consistency", "s")[0] == 0
    script.ok("heal")
    assert at(script, deaf, "get", "a") == (0, "a\nz\n")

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
