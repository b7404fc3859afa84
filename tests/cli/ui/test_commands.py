"""A command of the live view can be copied, and says why if it fails."""

import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.ui import commands

UNKNOWN = "It may or may not have taken effect."


@pytest.mark.parametrize(
    ("program", "output"),
    [
        ("echo n1 is not running; exit 1", "n1 is not running"),
        ("exit 3", f"The command exited with status 3 and no output. {UNKNOWN}"),
        ("kill -9 $$", f"The command was terminated by signal 9 (Killed). {UNKNOWN}"),
        ("echo begun; kill -9 $$", f"begun\nThe command was terminated by signal 9 (Killed). {UNKNOWN}"),
        (None, "The command could not be started, so nothing was changed: [Errno 2] No such file"),
    ],
)
async def test_a_failure_has_a_reason(program, output, tmp_path: Path, monkeypatch) -> None:
    python = tmp_path / "python"
    if program:
        python.write_text(f"#!/bin/sh\n{program}\n")
        python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    result = await commands.run(Cluster(tmp_path, "./cluster.sh", 1, 2, "", 1, [1]), ["kill", "n1"])
    assert result["command"] == "./cluster.sh kill n1" and not result["is_ok"]
    assert result["output"] == output if program else result["output"].startswith(output)


@pytest.mark.parametrize("value", ["", " a  b ", "it's $HOME", "a\tb\u00a0\u202e1 '\\n' 好"])
def test_a_shell_reads_the_shown_arguments(value, tmp_path: Path) -> None:
    line = commands.command_line(Cluster(tmp_path, "printf", 1, 2, "", 1, [1]), ["[%s]", value])
    assert line.isprintable()
    assert subprocess.check_output(["/bin/bash", "-c", line]).decode() == f"[{value}]"
