"""The commands of cluster.sh without any node: what they refuse, and that they touch nothing else."""

import contextlib
import io
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
import unittest.mock
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumlog_cli.cluster import operations, probe, stale
from quorumlog_cli.cluster.node import process_state
from quorumlog_cli.cluster.record import Settings, load
from quorumlog_cli.commands.cluster import main
from quorumlog_cli.demo.run import SCENARIOS
from quorumlog_server import compiled
from raft import DataDirectory, InitialMember
from tests.support.cluster.script import Script, started_at
from tests.support.ports import port_block

NODE_COMMANDS = ["kill", "pause", "resume", "restart", "logs"]


class Here(Script):
    """Runs the commands in this process, which is faster."""

    def run(self, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
        out, errors = io.BytesIO(), io.StringIO()
        with (
            unittest.mock.patch.dict(os.environ, self.environment(environment), clear=True),
            contextlib.redirect_stdout(io.TextIOWrapper(out)),
            contextlib.redirect_stderr(errors),
        ):
            status = main(arguments, "./cluster.sh")
            sys.stdout.flush()
            return subprocess.CompletedProcess(arguments, status, out.getvalue().decode(), errors.getvalue())


@pytest.fixture
def script(tmp_path: Path) -> Here:
    return Here(tmp_path / "cluster", port_block())


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    """A harmless process in the place of a node, for tests that only send signals."""
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    yield process
    process.kill()
    process.wait()


@pytest.mark.parametrize(
    ("arguments", "environment", "says"),
    [
        (["frobnicate"], {}, "unknown command 'frobnicate'"),
        (["start", "0"], {}, "1 to 9 nodes, not '0'"),
        (["start", "10"], {}, "1 to 9 nodes, not '10'"),
        (["start", "three"], {}, "1 to 9 nodes, not 'three'"),
        (["start", ""], {}, "1 to 9 nodes, not ''"),
        (["start", "3", "5"], {}, "start takes one number"),
        (["help", "me"], {}, "help takes at most one command name"),
        (["start"], {"QUORUMLOG_CLUSTER_PORT": "http"}, "QUORUMLOG_CLUSTER_PORT is not a port"),
        (["start"], {"QUORUMLOG_CLUSTER_PORT": "65500"}, "QUORUMLOG_CLUSTER_PORT is not a port"),
        (["start"], {"QUORUMLOG_CLUSTER_PORT": "02379"}, "QUORUMLOG_CLUSTER_PORT is not a port"),
    ],
)
def test_misuse(script: Script, arguments: list[str], environment: dict[str, str], says: str) -> None:
    assert says in script.refused(*arguments, status=2, **environment)
    assert not script.directory.exists()


@pytest.mark.parametrize(
    "arguments",
    [
        *(["status"], ["stop"], ["wipe"], ["ctl", "get", "a"], ["add"], ["remove", "1"], ["replace", "1"]),
        *([name, "1"] for name in NODE_COMMANDS),
    ],
)
def test_no_cluster(script: Script, arguments: list[str]) -> None:
    assert "no cluster in" in script.refused(*arguments)
    assert not script.directory.exists()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("above", "variable"),
    [(10, "QUORUMLOG_CLUSTER_PORT"), (11, "QUORUMLOG_CLUSTER_PORT"), (12, "QUORUMLOG_COORDINATOR_PORT")],
)
def test_a_port_that_is_taken(script: Script, above: int, variable: str) -> None:
    """The message names who has it, and how to choose another."""
    with socket.create_server(("127.0.0.1", script.port + above)):
        said = script.refused("start")
    assert f"port {script.port + above}, which n2 needs, is taken. Choose another with {variable}, " in said
    assert f"or stop pid {os.getpid()}: " in said and Path(sys.executable).name in said
    assert not (script.directory / "cluster").exists()


@pytest.mark.parametrize(
    ("size", "says"),
    [
        (
            "5",
            "has 3 nodes, not 5. To keep its data, add 2 with `./cluster.sh add`. To start over, delete it",
        ),
        ("1", "has 3 nodes, not 1. To keep its data, remove 2 with `./cluster.sh remove NODE`"),
    ],
)
def test_another_number_of_nodes(
    script: Script, sleeper: subprocess.Popen[bytes], size: str, says: str
) -> None:
    script.pretend(sleeper.pid, 0)
    assert says in script.refused("start", size)


def test_a_partition_of_more_nodes_than_exist_says_how_to_get_them(script: Script) -> None:
    script.pretend(pid=1, started=-1)
    assert script.refused("partition", "1,2|3,4,5", status=2) == (
        "cluster.sh: no node '5': this cluster has nodes 1 to 3. To get 5 nodes, add 2 with `./cluster.sh "
        "add`, or start over without the data: `./cluster.sh wipe`, then `./cluster.sh start 5` (see "
        "./cluster.sh help)\n"
    )


def test_the_help_names_every_demo(script: Script) -> None:
    assert set(re.findall(r"\w+", script.ok("help", "demo"))) >= {*SCENARIOS, "saga", "3pc", "patterns"}


def test_the_partitions_in_the_help_fit_the_default_cluster(script: Script) -> None:
    script.pretend(pid=1, started=-1)
    texts = script.ok("help") + script.refused("partition", status=2)
    examples = re.findall(r'"([\d,]+\|[\d,|]+)"', texts)
    assert len(examples) >= 2
    for groups in examples:
        script.ok("partition", groups)


def test_a_damaged_state_file_is_refused(script: Script) -> None:
    script.directory.mkdir()
    (script.directory / "cluster").write_text("size=3\n")
    assert "is damaged" in script.refused("status")
    (script.directory / "cluster").unlink()


def test_a_recycled_pid_is_never_signalled(script: Script, sleeper: subprocess.Popen[bytes]) -> None:
    """The machine has restarted, and another process has the process id of an old node."""
    script.pretend(sleeper.pid, started_at(sleeper.pid) - 1)
    assert script.column("STATE") == ["stopped"] * 3
    for command in ("kill", "pause", "resume"):
        assert "n1 is not running" in script.refused(command, "1")
    script.ok("stop")
    script.ok("wipe")
    assert sleeper.poll() is None
    assert Path(f"/proc/{sleeper.pid}/stat").read_text().rpartition(") ")[2][0] != "T", "it was paused"


def test_signals(script: Script, sleeper: subprocess.Popen[bytes]) -> None:
    script.pretend(sleeper.pid, started_at(sleeper.pid))
    assert script.ok("pause", "1") == "n1 is paused\n"
    assert script.column("STATE") == ["paused", "stopped", "stopped"]
    assert script.ok("resume", "1") == "n1 is running\n"
    assert script.ok("kill", "n1") == "n1 is stopped\n"  # and a zombie until the test waits for it below
    assert script.column("STATE") == ["stopped"] * 3
    assert sleeper.wait(timeout=10) == -signal.SIGKILL


def test_a_node_lives_until_its_last_thread_is_over(script: Script) -> None:
    """`remove` once saw a node end, and then found its data still in use by that node."""
    ends = "import ctypes, threading, time; threading.Thread(target=time.sleep, args=(600,)).start()"
    with subprocess.Popen([sys.executable, "-c", f"{ends}; ctypes.CDLL(None).pthread_exit(None)"]) as process:
        try:
            deadline = time.monotonic() + 20
            while Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2][0] != "Z":
                assert time.monotonic() < deadline, "its first thread goes on"
                time.sleep(0.01)
            script.pretend(process.pid, started_at(process.pid))
            assert process_state(process.pid)[0] == "running"
            assert script.ok("kill", "1") == "n1 is stopped\n"
        finally:
            process.kill()


def test_one_node_is_stopped_and_no_other(script: Script, sleeper: subprocess.Popen[bytes]) -> None:
    script.pretend(sleeper.pid, started_at(sleeper.pid))
    assert script.ok("stop", "2") == "n2 is stopped\n"
    assert sleeper.poll() is None
    assert script.ok("stop", "n1") == "n1 is stopped\n"
    assert sleeper.wait(timeout=10) == -signal.SIGTERM


def test_a_paused_node_can_be_stopped(script: Script, sleeper: subprocess.Popen[bytes]) -> None:
    script.pretend(sleeper.pid, started_at(sleeper.pid))
    script.ok("pause", "1")
    script.ok("stop")
    assert sleeper.wait(timeout=10) == -signal.SIGTERM


WRONG_NODES = [
    (["kill"], "which node? Pass its number (1 to 3)"),
    (["kill", "4"], "no node '4': this cluster has nodes 1 to 3"),
    (["pause", "0"], "no node '0'"),
    (["logs", "one"], "no node 'one'"),
    (["wipe", "../n1"], "no node '../n1'"),
    (["remove", "4"], "no node '4'"),
    (["replace"], "which node?"),
    (["add", "4"], "add takes only --learner"),
    (["status", "-x"], "status takes only -o json"),
    (["faults", "1"], "faults takes no arguments"),
    (["heal", "1"], "heal takes no arguments"),
    (["slow", "3", "60001"], "'60001' is not a whole number of milliseconds from 0 to 60000"),
    (["flaky", "3", "101"], "'101' is not a percentage from 0 to 100"),
    (["stop", "4"], "no node '4': this cluster has nodes 1 to 3"),
    *(
        ([name, "1", "2"], f"{name} takes one node number")
        for name in (*NODE_COMMANDS, "stop", "wipe", "remove", "replace")
    ),
]


def test_which_node(script: Script) -> None:
    script.pretend(pid=1, started=-1)
    for arguments, says in WRONG_NODES:
        said = script.refused(*arguments, status=2)
        assert says in said and said.count("\n") == 1


@pytest.mark.parametrize("arguments", [["wipe"], ["wipe", "1"]])
def test_data_in_use_is_not_wiped_even_without_a_pid_file(script: Script, arguments: list[str]) -> None:
    """The script was killed, or its disk was full, after it started a node and before it noted the
    process id."""
    script.pretend(pid=1, started=-1)
    directory = DataDirectory.open(
        str(script.directory / "n1" / "data"), cluster_id=1, node_id=1, members={1: InitialMember("n1", ())}
    )
    try:
        refusal = script.refused(*arguments)
        assert f"the data of n1 is in use by pid {os.getpid()}" in refusal
        assert (script.directory / "n1" / "data" / "identity.json").exists()
    finally:
        directory.close()
    script.ok(*arguments)
    assert not (script.directory / "n1").exists()


def test_wipe_removes_only_what_is_its_own(script: Script) -> None:
    script.pretend(pid=1, started=-1)
    strangers = [script.directory / "notes.txt", script.directory / "restoring" / "notes.txt"]
    for stranger in strangers:
        stranger.parent.mkdir(exist_ok=True)
        stranger.write_text("mine")
    script.ok("wipe")
    assert sorted(path.name for path in script.directory.iterdir()) == ["notes.txt", "restoring"]
    assert [stranger.read_text() for stranger in strangers] == ["mine", "mine"]


@pytest.mark.parametrize(
    ("file", "age_s", "warns"),
    [
        ("raft/core/raft.py", 10, True),
        ("packages/client/quorumlog/names.py", 10, True),
        ("raft/core/raft.py", 1000, False),
        ("raft/core/raft.py", -100_000, False),
        ("raft/__pycache__/raft.pyc", 10, False),
        ("examples/shop.py", 10, False),
    ],
)
def test_status_names_the_nodes_with_older_code(
    script, sleeper, tmp_path, monkeypatch, file, age_s, warns
) -> None:
    monkeypatch.setattr(stale, "_ROOT", tmp_path)
    script.pretend(sleeper.pid, started_at(sleeper.pid))
    script.ok("pause", "1")  # so that `status` waits for no answer
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).touch()
    now_s = time.time()
    os.utime(tmp_path / file, (now_s, now_s - age_s))
    os.utime(script.directory / "n1/pid", (now_s, now_s - 100))
    assert ("the old code is still running on n1." in script.run("status").stderr) == warns


@pytest.mark.parametrize(
    ("clone", "directory", "program"),
    [("a clone", "a clone", "./cluster.sh"), ("a clone", "", "a clone/cluster.sh"), (None, "", None)],
)
def test_the_advice_after_an_update_names_the_command_that_compiles(
    tmp_path, monkeypatch, capsys, clone, directory, program
) -> None:
    (tmp_path / "a clone").mkdir()
    monkeypatch.chdir(tmp_path / directory)
    monkeypatch.setattr(operations, "SOURCE_TREE", clone and tmp_path / clone)
    monkeypatch.setattr(compiled, "SOURCE_TREE", tmp_path / "a clone")
    monkeypatch.setattr(stale, "find_outdated", list)
    monkeypatch.setattr(probe, "lacks_compiled_modules", lambda _: True)
    cluster = load(Settings(tmp_path / "cluster"))
    cluster.numbers = [1]
    operations.warn_if_stale(cluster)
    operations._warn_if_slow(cluster)
    words = [program] if program else ["quorumlog", "cluster"]
    older, slow = capsys.readouterr().err.splitlines()
    for warning in (older, slow):
        commands = [shlex.split(each) for each in re.findall("`(.*?)`", warning)]
        assert commands[:2] == [[*words, "stop"], [*words, "start"]]
