"""Runs `quorumlog cluster` for the page. So a click does exactly what the command that it shows does."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import Sequence
from subprocess import PIPE, STDOUT

from kvstore.printable import printable_lines
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.numbering import COORDINATOR_PORT_VARIABLE, PORT_VARIABLE
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.ui.states import Json


def command_line(cluster: Cluster, arguments: Sequence[str]) -> str:
    """Return the command as a user would type it."""
    if arguments[0] == "ctl" and cluster.login.user:
        arguments = ["ctl", f"--user={cluster.login.user}", *arguments[1:]]
    return f"{cluster.program} {shlex.join(arguments)}"


async def run(cluster: Cluster, arguments: Sequence[str]) -> Json:
    """Run a command to its end, and return what it has printed."""
    needs_login = arguments[0] == "ctl" and bool(cluster.login.user)
    login = [f"--user={cluster.login.user}", "--password-file=/dev/stdin"] if needs_login else []
    place = {
        "QUORUMLOG_CLUSTER_DIR": str(cluster.directory),
        PORT_VARIABLE: str(cluster.port),
        COORDINATOR_PORT_VARIABLE: str(cluster.coordinator_port),
    }
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "quorumlog", "cluster", *arguments, *login),
        stdin=PIPE,
        stdout=PIPE,
        stderr=STDOUT,
        env=os.environ | place,
    )
    try:
        printed, _ = await process.communicate(cluster.login.password.encode() if needs_login else b"")
    finally:
        await process.wait()  # even if cancelled, or the command could take effect after a scenario's cleanup
    return {
        "command": command_line(cluster, arguments),
        "is_ok": process.returncode == 0,
        "output": printable_lines(printed.decode(errors="replace").strip()),
    }


async def run_checked(cluster: Cluster, arguments: Sequence[str]) -> Json:
    """Like `run`, but raises ClusterError if the command fails."""
    result = await run(cluster, arguments)
    if not result["is_ok"]:
        raise ClusterError(f"`{result['command']}` has failed: {result['output']}")
    return result
