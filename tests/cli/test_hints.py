"""The commands in hints can be pasted, and messages are worded for people."""

import sys
from pathlib import Path

import pytest

from kvstore.client import Unavailable
from quorumlog_cli.console.exits import report_failure
from quorumlog_cli.console.hints import CLUSTER_PROGRAM, pasteable, pasteable_advice, shell_path
from quorumlog_cli.main import build_parser


@pytest.fixture
def scripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The scripts of an environment below the current directory, which is not activated."""
    scripts = tmp_path / ".venv/bin"
    scripts.mkdir(parents=True)
    (scripts / "quorumlog").touch(mode=0o755)
    monkeypatch.setattr(sys, "executable", str(scripts / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return scripts


def test_a_hint_names_the_program_as_the_shell_finds_it(
    scripts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hints = "`{0} doctor` says more (try '{0} --help'), `{0} cluster start`"
    text = hints.format("quorumlog")
    assert pasteable(text) == hints.format(".venv/bin/quorumlog")
    with monkeypatch.context() as activated:
        activated.setenv("PATH", str(scripts))
        assert pasteable(text) == text
    with monkeypatch.context() as shadowed:
        (scripts.parent / "quorumlog").touch(mode=0o755)  # another installation
        shadowed.setenv("PATH", str(scripts.parent))
        assert pasteable_advice("Run: quorumlog ack show") == "Run: .venv/bin/quorumlog ack show"
    (scripts / "quorumlog").unlink()
    assert pasteable(text) == hints.format(".venv/bin/python -m quorumlog")


def test_a_hint_of_ctl_addresses_the_same_cluster() -> None:
    with CLUSTER_PROGRAM.set("./cluster.sh"):
        text = pasteable("`quorumlog doctor`, or `quorumlog cluster start`")
    assert text == "`./cluster.sh ctl doctor`, or `./cluster.sh start`"


@pytest.mark.usefixtures("scripts")
@pytest.mark.parametrize(
    "text", ["warning: quorumlog has changed", "no transaction x: quorumlog put", "`quorumlog/tx/`"]
)
def test_other_text_stays(text: str) -> None:
    assert pasteable(text) == text


def test_a_path_runs_from_the_current_directory(scripts: Path) -> None:
    assert shell_path(Path.cwd() / "cluster.sh") == "./cluster.sh"
    assert shell_path("/my clone/cluster.sh") == "'/my clone/cluster.sh'"


@pytest.mark.usefixtures("scripts")
def test_an_error_does_not_speak_of_etcd(capsys: pytest.CaptureFixture[str]) -> None:
    report_failure("quorumlog get", Unavailable("etcdserver: no leader", code="UNAVAILABLE"))
    said = capsys.readouterr().err
    assert said.startswith("quorumlog get: unavailable: no leader")
    assert said.endswith("; `.venv/bin/quorumlog doctor` says more\n")


def test_a_commands_own_options_come_first(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        build_parser("put").parse_args(["put", "--help"])
    for part in capsys.readouterr().out.split("\n\n", 1):  # the usage, and the descriptions
        assert part.index("--ttl") < part.index("--ack-replicas") < part.index("--endpoints")
