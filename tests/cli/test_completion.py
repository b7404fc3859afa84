"""The scripts with which shells complete `quorumlog`."""

import subprocess

import pytest

from quorumlog_cli.commands.completion import SHELLS, script

COMPLETE = """
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)) COMPREPLY=()
_shtab_quorumlog quorumlog
echo "${COMPREPLY[@]}"
"""


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("words", "completed"),
    [
        ("move", "move-leader"),
        ("member re", "remove replace"),
        ("elect n --lis", "--listen"),
        ("get k --order A", "ASCEND"),
        ("-o json stat", "status"),
        ("serve --data-d", "--data-dir"),
        ("put k --from-file /etc/passw", "/etc/passwd"),
    ],
)
def test_bash(words: str, completed: str) -> None:
    command = ["bash", "-c", script("bash") + COMPLETE, "bash", "quorumlog", *words.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert set(completed.split()) <= set(done.stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize("shell", SHELLS)
def test_every_shell_learns_options_and_values(shell: str) -> None:
    for word in ("move-leader", "force-new-cluster", "from-file", "DESCEND", "initial-cluster-state"):
        assert word in script(shell)
