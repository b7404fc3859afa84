"""A command leaves grpcio's fork handlers on for the user's code that it imports."""

import subprocess
import sys

import pytest

APPLICATION = """
import os

os.system("echo fork support: ${GRPC_ENABLE_FORK_SUPPORT-default}")
os._exit(0)
"""


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("command", ["outbox list", "tx orphans"])
def test_a_users_module_gets_the_default(command, tmp_path):
    (tmp_path / "application.py").write_text(APPLICATION)
    arguments = [sys.executable, "-m", "quorumlog", *command.split(), "application:connect"]
    assert subprocess.check_output(arguments, cwd=tmp_path, text=True) == "fork support: default\n"
