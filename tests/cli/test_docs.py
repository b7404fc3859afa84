"""The commands of docs/reference/command-line.md work with a real etcd too. tests/docs uses a cluster."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog_cli.console.exits import Exit
from tests.cli.helpers import quorumlog
from tests.docs.pages import Page

PAGE = Page.read("docs/reference/command-line.md")


@pytest.fixture
def workplace(tmp_path: Path) -> Path:
    """The environment that the page assumes: `quorumlog` on the path."""
    script = tmp_path / "bin" / "quorumlog"
    script.parent.mkdir()
    script.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m quorumlog "$@"\n')
    script.chmod(0o755)
    return tmp_path


def in_a_shell(command: str, endpoint: str, workplace: Path) -> tuple[int, bytes]:
    environment = os.environ | {
        "PATH": f"{workplace / 'bin'}:{os.environ['PATH']}",
        "PYTHONPATH": str(Path(__file__).parents[2]),
        "QUORUMLOG_ENDPOINTS": endpoint,
    }
    finished = subprocess.run(
        ["bash", "-o", "pipefail", "-c", command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        cwd=workplace,
        env=environment,
        timeout=60,
        check=False,
    )
    return finished.returncode, finished.stdout + finished.stderr


@pytest.mark.slow
def test_every_console_block(etcd: str, workplace: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(workplace)
    commands = PAGE.commands()
    assert len(commands) > 10
    for command, shown in commands:
        if "|" in command or not command.startswith("quorumlog "):
            status, output = in_a_shell(command, etcd, workplace)
        else:
            outcome = quorumlog(*shlex.split(command)[1:], endpoints=etcd)
            status, output = outcome.status, outcome.stdout + outcome.stderr.encode()
        printed = output.decode()
        if status:
            printed += f"[exit status {status}]\n"
        pattern = re.escape(shown).replace(re.escape("..."), ".*")
        assert re.fullmatch(pattern, printed), f"$ {command}\n{printed}"


def test_every_exit_status_is_listed() -> None:
    listed = {int(status) for status in re.findall(r"^\| (\d+) \|", PAGE.text, flags=re.MULTILINE)}
    assert listed == set(Exit)
