"""The requests of `quorumlog cluster` to its nodes about their links. tests/process uses real nodes."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

import pytest

from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.faults import parse_groups
from quorumlog_cli.cluster.node import process_state
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.commands.cluster import main
from quorumlog_cli.console.exits import UsageError
from quorumlog_server.faults.client import socket_path

CLUSTER = Cluster(Path("/nowhere"), "./cluster.sh", 4000, 4002, "token", 3, [1, 2, 3, 4, 7, 9])
URLS = {node.number: node.peer_url for node in CLUSTER.nodes}


@pytest.mark.parametrize(
    ("text", "groups"),
    [
        ("1,2|3,4,7,9", ["12", "3479"]),
        ("1,2", ["12", "3479"]),
        ("1,2,|3,4,7,9,", ["12", "3479"]),
        ("n1|n2, 3|4,7,9", ["1", "23", "479"]),
        ("1|2|3|4", ["1", "2", "3", "4", "79"]),
    ],
)
def test_groups(text: str, groups: list[str]) -> None:
    found = parse_groups(text, CLUSTER)
    assert ["".join(str(node.number) for node in group) for group in found] == groups


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("1,2|2,3", "node 2 appears twice"),
        ("1,1|2", "node 1 appears twice"),
        ("1,5|2", "no node '5': this cluster has nodes 1, 2, 3, 4, 7, 9"),
        ("1,2||3", "no node ''"),
        ("", "no node ''"),
        ("1;2", "no node '1;2'"),
        ("1,2,3,4,7,9", "a single group of all nodes"),
    ],
)
def test_groups_that_make_no_sense(text: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        parse_groups(text, CLUSTER)


def test_both_ends_are_told_of_a_cut() -> None:
    one, two, three, nine = (CLUSTER.node(number) for number in (1, 2, 3, 9))
    told = faults.partition(parse_groups("1,2|3,4|7,9", CLUSTER))
    others = [URLS[number] for number in (3, 4, 7, 9)]
    assert told[one] == told[two]
    assert told[one]["links"] == [{"peers": "all", "cut": False}, {"peers": others, "cut": True}]
    told = faults.isolate(CLUSTER, three)
    assert told[three]["links"] == [{"peers": "all", "cut": True}]
    assert told[nine]["links"] == [{"peers": [URLS[3]], "cut": True}] and len(told) == 6
    assert faults.cut(CLUSTER, one, two) == {
        one: {"op": "set", "links": [{"peers": [URLS[2]], "direction": "out", "cut": True}]},
        two: {"op": "set", "links": [{"peers": [URLS[1]], "direction": "in", "cut": True}]},
    }
    assert faults.slow(CLUSTER, one, "20ms") == {
        one: {"op": "set", "links": [{"peers": "all", "delay_ms": 20}]}
    }
    assert faults.flaky(CLUSTER, one, "2.5%")[one]["links"] == [{"peers": "all", "loss_percent": 2.5}]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["cut", "1", "1"], "a node has no link to itself"),
        (["slow", "1", "-5"], "'-5' is not a whole number of milliseconds from 0 to 60000"),
        (["slow", "1", "60001"], "'60001' is not a whole number of milliseconds from 0 to 60000"),
        (["slow", "1", "3600000"], "'3600000' is not a whole number of milliseconds from 0 to 60000"),
        (["flaky", "1", "a lot"], "'a lot' is not a percentage from 0 to 100"),
        (["flaky", "1", "101"], "'101' is not a percentage from 0 to 100"),
    ],
)
def test_misuse(place: Path, arguments: list[str], says: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments, "./cluster.sh") == 2
    printed = capsys.readouterr()
    assert printed.err == f"cluster.sh: {says} (see ./cluster.sh help)\n" and printed.out == ""


# --- nodes that run, as far as their pid files tell ---------------------------------------------------------


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of a cluster of three nodes. None runs."""
    (tmp_path / "cluster").write_text("size=3\nport=4000\ntoken=0123456789abcdef\n")
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(tmp_path))
    return tmp_path


@pytest.fixture
def frozen() -> Iterator[int]:
    """A process that is paused."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        os.kill(process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
        yield process.pid
        process.kill()


def pretend(place: Path, node: int, pid: int) -> Path:
    """Write that this process is the node. Return its data directory."""
    data_dir = place / f"n{node}" / "data"
    data_dir.mkdir(parents=True)
    (place / f"n{node}" / "pid").write_text(f"{pid} {process_state(pid)[1]}\n")
    return data_dir


def test_unreachable_nodes_are_named(place: Path, frozen: int, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["heal"], "./cluster.sh") == 0
    lines = [f"n{number}  stopped: will start without faults of its own\n" for number in (1, 2, 3)]
    assert capsys.readouterr().out == "".join(lines)
    pretend(place, 2, frozen)
    pretend(place, 3, os.getpid())
    assert main(["heal"], "./cluster.sh") == 1
    printed = capsys.readouterr()
    assert printed.out == lines[0]
    assert printed.err.splitlines() == [
        "cluster.sh: n2 is paused, and keeps its faults",
        "cluster.sh: n3 could not be updated: it is still starting, or was started without fault injection",
    ]


def test_resume_wakes_all_paused_nodes(place: Path, frozen: int, capsys: pytest.CaptureFixture[str]) -> None:
    pretend(place, 1, os.getpid())
    pretend(place, 2, frozen)
    assert main(["resume", "1"], "./cluster.sh") == 0
    assert capsys.readouterr().out == "n1 is running\nstill paused: n2\n"
    assert main(["resume"], "./cluster.sh") == main(["resume"], "./cluster.sh") == 0
    assert capsys.readouterr().out == "n2 is running\nno node is paused\n"


def test_a_node_that_does_not_answer_is_reported(
    place: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(faults, "TIMEOUT_S", 0.1)
    with socket.socket(socket.AF_UNIX) as listener, socket_path(str(pretend(place, 1, os.getpid()))) as path:
        listener.bind(path)
        listener.listen()
        assert main(["heal"], "./cluster.sh") == 1
        told = capsys.readouterr().err
        assert main(["faults"], "./cluster.sh") == 1
        asked = capsys.readouterr().err
    silence = "no answer within 0.1 s: the member is hung or paused"
    assert told == f"cluster.sh: n1 could not be updated: {silence}, and may still apply the change\n"
    assert asked == f"cluster.sh: n1 could not be queried: {silence}\n", "there is nothing that it may do yet"


ANSWER = {
    "ok": True,
    "links": [],
    "counters": dict.fromkeys(
        ("dropped_cut", "dropped_loss", "dropped_overflow", "delayed", "pipes_broken"), 0
    ),
}


def run_to(output: int | IO[bytes], data_dir: Path, command: Sequence[str]) -> tuple[int, str]:
    """Run the program in the place of node 1. Return the exit status and the error output."""
    with socket.socket(socket.AF_UNIX) as listener, socket_path(str(data_dir)) as path:
        listener.bind(path)
        listener.listen()
        listener.settimeout(30)
        with subprocess.Popen(
            [sys.executable, "-m", "quorumlog_cli.cluster_sh", *command],
            stdout=output,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            connection, _ = listener.accept()
            with connection, connection.makefile("rwb") as stream:
                assert stream.readline()
                stream.write(json.dumps(ANSWER).encode() + b"\n")
            errors = process.communicate(timeout=30)[1]
        os.unlink(path)
    return process.returncode, errors


@pytest.mark.slow
@pytest.mark.parametrize("command", [["partition", "1|2"], ["faults"]], ids=lambda command: command[0])
def test_all_nodes_get_the_request_even_without_an_output(place: Path, command: list[str]) -> None:
    with open("/dev/full", "wb") as full:
        outcome = run_to(full, pretend(place, 1, os.getpid()), command)
    assert outcome == (
        6,
        "cluster.sh: succeeded, but the output cannot be written: No space left on device\n",
    )


@pytest.mark.slow
def test_all_nodes_get_the_request_even_without_a_reader(place: Path, frozen: int) -> None:
    data_dir = pretend(place, 1, os.getpid())
    read_end, write_end = os.pipe()
    os.close(read_end)
    try:
        assert run_to(write_end, data_dir, ["partition", "1|2"]) == (141, "")
        # The nodes that did not get the request are more important.
        pretend(place, 3, frozen)
        told = run_to(write_end, data_dir, ["partition", "1|2"])
        assert told == (1, "cluster.sh: n3 is paused, and keeps its faults\n")
    finally:
        os.close(write_end)
