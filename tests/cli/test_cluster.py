"""`quorumlog cluster` without any node: where it looks, what it writes, and how it reads its arguments.
tests/process uses real nodes."""

import argparse
import errno
import os
import socket
import subprocess
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import IO

import pytest

from coordinator.participants.allowed import AllowList
from quorumlog.initiator import DEFAULT_URLS
from quorumlog_cli.cluster import operations, probe
from quorumlog_cli.cluster.launch import check_sockets, label_flags, last_log_lines, launch, serve_command
from quorumlog_cli.cluster.node import ClusterError, process_state
from quorumlog_cli.cluster.record import (
    Cluster,
    Settings,
    default_directory,
    numbers,
    parse,
    read_settings,
    resolve_node,
)
from quorumlog_cli.cluster.restore import restore_nodes
from quorumlog_cli.commands.cluster import COMMANDS
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.main import main
from quorumlog_server.files.restored_note import read_base
from quorumlog_server.ids import cluster_id
from quorumlog_server.settings.flags import add_options, load
from raft import DataDirectory
from tests.cli.backups import snapshot_file
from tests.support.cluster.script import started_at

SETTINGS = Settings(Path("/nowhere"))
OLD_FILE = "size=3\nport=2379\ntoken=0123456789abcdef\n"
FILE = "size=3\nport=4000\ncoordinator_port=4002\ntoken=0123456789abcdef\nnodes=2 3 4\njoined=4\ngone=1\n"


def cluster_of(*present: int) -> Cluster:
    return Cluster(Path("/nowhere"), "quorumlog cluster", 2379, 36789, "token", 3, list(present))


def test_the_directory_of_a_user_and_of_a_source_tree() -> None:
    assert default_directory({"XDG_STATE_HOME": "/state"}, None) == Path("/state/quorumlog/cluster")
    for environ in ({}, {"XDG_STATE_HOME": ""}, {"XDG_STATE_HOME": "relative"}):
        found = default_directory(environ, None)
        assert found == Path(os.path.expanduser("~"), ".local/state/quorumlog/cluster")
    assert default_directory({"XDG_STATE_HOME": "/state"}, Path("/tree")) == Path("/tree/.cluster")


def test_a_user_without_a_home(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os.path, "expanduser", lambda path: path)  # as it is then
    with pytest.raises(UsageError, match="choose a directory with QUORUMLOG_CLUSTER_DIR"):
        default_directory({}, None)


def test_a_directory_that_no_shell_has_expanded_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", "~/c")
    assert main(["cluster", "status"]) == 1
    warning, error = capsys.readouterr().err.splitlines()
    assert "warning: QUORUMLOG_CLUSTER_DIR '~/c' begins with ~, which is not expanded" in warning
    assert f"there is no cluster in {tmp_path}/~/c" in error


def test_a_directory_that_cannot_be_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(tmp_path / "file" / "below"))
    assert main(["cluster", "start"]) == 1
    assert capsys.readouterr().err == f"quorumlog cluster: {tmp_path}/file/below/cluster: Not a directory\n"


def test_settings() -> None:
    given = {"QUORUMLOG_CLUSTER_DIR": "here", "QUORUMLOG_CLUSTER_PORT": "4000"}
    assert read_settings(given, "x") == Settings(Path.cwd() / "here", 4000, None, "x")
    assert (
        read_settings({"QUORUMLOG_CLUSTER_DIR": '"here"\r', "QUORUMLOG_CLUSTER_PORT": "4000\r"}, "x").port
        == 4000
    )
    assert read_settings({"QUORUMLOG_CLUSTER_DIR": '"here"\r'}, "x").directory == Path.cwd() / "here"
    with pytest.raises(UsageError, match="QUORUMLOG_COORDINATOR_PORT is not a port with 90 more above it: 0"):
        read_settings({"QUORUMLOG_COORDINATOR_PORT": "0"}, "x")


def test_services_find_a_local_cluster_by_default() -> None:
    """So do those who look at transactions."""
    assert [node.coordinator_url for node in cluster_of(1, 2, 3).nodes] == DEFAULT_URLS.split(",")


def test_the_file_of_a_cluster_keeps_its_form() -> None:
    cluster = parse(FILE, SETTINGS)
    assert cluster.text() == FILE
    assert (cluster.numbers, cluster.joined, cluster.removed) == ([2, 3, 4], [4], [1])
    cluster = parse(OLD_FILE, SETTINGS)
    assert cluster.numbers == [1, 2, 3] and cluster.coordinator_port == 36789
    assert parse(OLD_FILE.replace("2379", "4000"), SETTINGS).coordinator_port == 4002


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "size, port or token is missing"),
        (OLD_FILE.replace("size=3", "size=30"), "size, port or token is missing"),
        (OLD_FILE + "nodes=1 ../2\n", "a node number or port is invalid"),
    ],
)
def test_a_damaged_file(text: str, says: str) -> None:
    with pytest.raises(ClusterError, match=f"/nowhere/cluster is damaged: {says}"):
        parse(text, SETTINGS)


def test_names_of_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_of(1, 2, 4)
    monkeypatch.setattr(probe, "leader", lambda nodes: nodes[-1])
    assert [resolve_node(text, cluster).number for text in ("1", "n2", " N4 ", "leader")] == [1, 2, 4, 4]
    with pytest.raises(UsageError, match="no node '3': this cluster has nodes 1, 2, 4"):
        resolve_node("3", cluster)
    assert numbers(cluster_of(1, 2, 3)) == "1 to 3"
    assert numbers(cluster_of(1)) == "1"


@pytest.mark.parametrize(
    ("name", "given", "says"),
    [
        ("kill", [], "which node? Pass its number (1 to 3) or `leader`"),
        ("kill", ["1", "2"], "kill takes one node number"),
        ("stop", ["1", "2"], "stop takes one node number, or none"),
        ("partition", [], 'partition takes GROUPS, e.g. "1|2,3"'),
        ("cut", ["1"], "cut takes FROM TO"),
        ("slow", ["1"], "slow takes NODE MS"),
        ("heal", ["--"], "heal takes no arguments"),
        ("start", ["0"], "a cluster has 1 to 9 nodes, not '0'"),
    ],
)
def test_arguments_that_make_no_sense(name: str, given: list[str], says: str) -> None:
    with pytest.raises(UsageError) as caught:
        COMMANDS[name].read(name, given, cluster_of(1, 2, 3))
    assert str(caught.value) == says


def test_arguments_are_read_as_the_usage_says() -> None:
    cluster = cluster_of(1, 2, 3)
    one, two = cluster.node(1), cluster.node(2)

    def read(name: str, *given: str) -> list[object]:
        return COMMANDS[name].read(name, given, cluster)

    assert read("start") == [] and read("start", "5") == [5]
    assert read("cut", "1", "n2") == [one, two]
    assert read("slow", "2", "10ms") == [two, "10ms"]
    assert read("logs", "1", "-n", "3", "--retry") == [one, "-n", "3", "--retry"]
    assert read("ctl", "--endpoints", "x", "get", "NODE", "9") == ["--endpoints", "x", "get", "NODE", "9"]


def test_a_node_that_joined_gets_the_current_members() -> None:
    cluster = parse(FILE, SETTINGS)

    def flag(number: int, name: str) -> str:
        command = serve_command(cluster, cluster.node(number))
        return command[command.index(name) + 1]

    assert flag(2, "--initial-cluster-state") == "new"
    assert [part[:3] for part in flag(2, "--initial-cluster").split(",")] == ["n1=", "n2=", "n3="]
    assert flag(4, "--initial-cluster-state") == "existing"
    assert flag(4, "--initial-cluster") == ",".join(
        f"n{number}=http://127.0.0.1:{port}" for number, port in ((2, 4011), (3, 4021), (4, 4031))
    )
    labels = {"QUORUMLOG_CLUSTER_LABELS": "zone=a  zone=b,rack=1"}
    assert label_flags(cluster.node(2), labels) == ["--labels", "zone=b,rack=1"]
    assert label_flags(cluster.node(3), labels) == label_flags(cluster.node(1), {}) == []


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "[::1]", "localhost"])
def test_transactions_may_call_everything_on_loopback(host: str) -> None:
    cluster = parse(FILE, SETTINGS)
    parser = argparse.ArgumentParser()
    add_options(parser)
    config = load(parser.parse_args(serve_command(cluster, cluster.node(1))[5:]), {})
    assert config.coordinator is not None
    AllowList(config.coordinator.participant_rules).check(f"http://{host}:8080/take")


def test_last_log_lines_are_those_of_the_last_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = replace(cluster_of(1), directory=tmp_path)
    node = cluster.node(1)
    assert last_log_lines(node) == []
    for said, expected in ((b"%d\n" * 20 % (*range(20),), [*map(str, range(8, 20))]), (b"", [])):

        def start(_: object, stdout: IO[bytes], said: bytes = said, **__: object) -> SimpleNamespace:
            stdout.write(said)
            return SimpleNamespace(pid=2**22 + 1)

        monkeypatch.setattr(subprocess, "Popen", start)
        launch(cluster, node, {})
        assert last_log_lines(node) == expected


def test_nodes_do_not_get_the_variables_of_etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, environments = replace(cluster_of(1), directory=tmp_path), []

    def start(_: object, env: dict[str, str], **__: object) -> SimpleNamespace:
        environments.append(env)
        return SimpleNamespace(pid=2**22 + 1)

    monkeypatch.setattr(subprocess, "Popen", start)
    launch(cluster, cluster.node(1), {"ETCD_WAL_DIR": "wal", "QUORUMLOG_LOG_LEVEL": "debug"})
    assert environments == [{"QUORUMLOG_LOG_LEVEL": "debug"}]


def test_restored_nodes_are_those_that_start(tmp_path: Path) -> None:
    """`serve` computes the ids from its flags. With others in the directories, no node would start."""
    backup = str(snapshot_file(tmp_path))
    cluster = replace(cluster_of(1, 2, 3), directory=tmp_path / "cluster")
    (cluster.staging_directory / "n1").mkdir(parents=True)  # a restore was killed
    summary, revision = restore_nodes(cluster, backup)
    assert summary.header.revision == 4 and revision > 10**12
    assert sorted(path.name for path in cluster.directory.iterdir()) == ["n1", "n2", "n3"]
    parser = argparse.ArgumentParser()
    add_options(parser)
    for node in cluster.nodes:
        config = load(parser.parse_args(serve_command(cluster, node)[5:]), {})
        identity = cluster_id(list(config.members), read_base(config.data_dir)), config.node_id
        DataDirectory.open(config.data_dir, cluster_id=identity[0], node_id=identity[1]).close()
    with pytest.raises(ClusterError, match=f"{cluster.directory}/n1 already exists, although there is no"):
        restore_nodes(cluster, backup)


def test_a_restore_that_fails_half_way_leaves_no_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = str(snapshot_file(tmp_path))
    cluster = replace(cluster_of(1, 2, 3), directory=tmp_path / "cluster")
    rename = Path.rename

    def fail_at_the_second(path: Path, target: Path) -> Path:
        if target.name == "n2":
            raise OSError(errno.ENOSPC, "No space left on device")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", fail_at_the_second)
    with pytest.raises(ClusterError, match="nothing was restored: No space left on device"):
        restore_nodes(cluster, backup)
    assert not list(cluster.directory.glob("*"))


def test_a_restore_that_is_refused_writes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "cluster"
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(directory))
    backup = snapshot_file(tmp_path)
    cut = tmp_path / "cut.snap"
    cut.write_bytes(backup.read_bytes()[:-1])
    for file, says in ((cut, "is not a usable snapshot: damaged at byte"), (tmp_path / "no", "cannot read")):
        assert main(["cluster", "restore", str(file)]) == 2
        assert says in capsys.readouterr().err
    assert not directory.exists()

    directory.mkdir()
    (directory / "cluster").write_text(FILE)
    assert main(["cluster", "restore", str(backup)]) == 1
    said = capsys.readouterr().err
    assert f"there is a cluster in {directory} already" in said and "quorumlog cluster wipe" in said
    assert [path.name for path in directory.iterdir()] == ["cluster"]


def test_the_state_of_a_process() -> None:
    assert process_state(os.getpid()) == ("running", started_at(os.getpid()))
    for pid in (2**22 + 1, -1, 10**30):
        assert process_state(pid) == ("stopped", 0)


def test_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster"]) == main(["cluster", "--help"]) == main(["cluster", "help"]) == 0
    shown = capsys.readouterr().out
    for name in COMMANDS:
        assert shown.count(f"\n  {name} ") == 3
    assert main(["cluster", "kill", "--help"]) == 0
    assert capsys.readouterr().out == "usage: quorumlog cluster kill NODE\n\nkill a node (SIGKILL)\n"
    for typed, meant in (("kil", "kill"), ("put", "ctl put"), ("up", "start")):
        assert main(["cluster", typed, "2"]) == 2
        said = f"unknown command '{typed}': did you mean '{meant}'? (see quorumlog cluster help)\n"
        assert capsys.readouterr().err == f"quorumlog cluster: {said}"


def test_a_node_that_lost_its_data_is_told_how_to_rejoin(monkeypatch: pytest.MonkeyPatch) -> None:
    last = "quorumlog serve: n1 refuses this member. In one step: `quorumlog member replace n2 n2 ...`"
    monkeypatch.setattr(operations, "last_log_lines", lambda node: ["started", last])
    monkeypatch.setattr(probe, "query", lambda *_, **__: {2: probe.NotServing("connection refused")})
    with pytest.raises(ClusterError, match="quorumlog cluster replace 2"):
        operations.wait_until_serving(cluster_of(1, 2, 3), [], linearizable=True)


@pytest.mark.parametrize(
    ("running", "advice"),
    [
        ((2, 3), "^on a busy machine, .* wait longer; .* logs 2,"),
        ((2,), "^n3 exited. Fix the cause, .* logs 3$"),
        ((), "^n2, n3 exited. Fix the cause, .* logs 2$"),
    ],
)
def test_waiting_is_advised_only_for_nodes_that_still_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, running: tuple[int, ...], advice: str
) -> None:
    cluster = replace(cluster_of(1, 2, 3), directory=tmp_path)
    for node in map(cluster.node, running):
        node.home.mkdir()
        node.write_pid(os.getpid())
    monkeypatch.setattr(probe, "query", lambda *_, **__: dict.fromkeys((2, 3), probe.NotServing("refused")))
    with pytest.raises(ClusterError, match=advice):
        operations.wait_until_serving(cluster, [], linearizable=True)


def fail_to_bind(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def bind(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(socket.socket, "bind", bind)


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.EPERM])
def test_a_file_system_without_sockets_gets_no_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], number: int
) -> None:
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(tmp_path))
    monkeypatch.setattr(operations, "launch", lambda *_: pytest.fail("a node was started"))
    fail_to_bind(monkeypatch, number)
    assert main(["cluster", "start"]) == 1
    assert "export QUORUMLOG_CLUSTER_DIR=" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_a_cluster_that_is_already_on_such_a_file_system_gets_the_same_advice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "query", lambda *_, **__: {1: probe.NotServing("its process has ended")})
    fail_to_bind(monkeypatch, errno.EOPNOTSUPP)
    with pytest.raises(ClusterError, match="export QUORUMLOG_CLUSTER_DIR="):
        operations.wait_until_serving(replace(cluster_of(1), directory=tmp_path), [], linearizable=True)


def test_the_check_for_sockets_leaves_nothing_and_ignores_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_sockets(tmp_path)
    assert not list(tmp_path.iterdir())
    fail_to_bind(monkeypatch, errno.ENOSPC)
    check_sockets(tmp_path)
