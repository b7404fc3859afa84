"""The library in a process that gevent has monkey-patched."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.library.outbox.processes import ending, node, subscribe
from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.servers import Postgres


@pytest.mark.slow
def test_every_blocking_part_works(servers: Any, tmp_path: Path) -> None:
    coordinator, database = f"http://127.0.0.1:{free_port()}", servers(Postgres)
    command = [
        sys.executable,
        "-m",
        "tests.library.outbox.under_gevent",
        database.directory,
        str(free_port()),
    ]
    with ending(node(tmp_path, coordinator)):
        subscribe(coordinator, "http://127.0.0.1/")  # waits for the node
        environment = os.environ | {"QUORUMLOG_COORDINATOR": coordinator}
        ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout == "first first-post relay run_sync saga second second-post xa_branch\n"
