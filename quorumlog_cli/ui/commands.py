"""Runs `quorumlog cluster` for the page, so that a click does exactly what the displayed command does."""

import asyncio
import os
import shlex
import signal
import sys
from collections.abc import Sequence
from subprocess import PIPE, STDOUT

from quorumlog._text.printable import printable_lines
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.numbering import COORDINATOR_PORT_VARIABLE, PORT_VARIABLE
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.ui.language import Text
from quorumlog_cli.ui.states import Json


def command_line(cluster: Cluster, arguments: Sequence[str]) -> str:
    """Return the command as a user would type it."""
    if arguments[0] == "ctl" and cluster.login.user:
        arguments = ["ctl", f"--user={cluster.login.user}", *arguments[1:]]
    return f"{cluster.program} {' '.join(map(_quote, arguments))}"


def _quote(argument: str) -> str:
    """Quote an argument for the shell, escaping characters that would not survive copy and paste."""
    if argument.isprintable():
        return shlex.quote(argument)
    escaped = (
        char
        if char.isprintable() and char not in "\\'"
        else "".join(f"\\x{byte:02x}" for byte in os.fsencode(char))
        for char in argument
    )
    return f"$'{''.join(escaped)}'"


async def run(cluster: Cluster, arguments: Sequence[str]) -> Json:
    """Run a command to completion, and return its output, which includes the reason for any failure."""
    needs_login = arguments[0] == "ctl" and bool(cluster.login.user)
    login = [f"--user={cluster.login.user}", "--password-file=/dev/stdin"] if needs_login else []
    cluster_variables = {
        "QUORUMLOG_CLUSTER_DIR": str(cluster.directory),
        PORT_VARIABLE: str(cluster.port),
        COORDINATOR_PORT_VARIABLE: str(cluster.coordinator_port),
    }
    line = command_line(cluster, arguments)
    try:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "quorumlog", "cluster", *arguments, *login),
            stdin=PIPE,
            stdout=PIPE,
            stderr=STDOUT,
            env=os.environ | cluster_variables,
        )
    except OSError as error:
        text = Text(
            f"The command could not be started, so nothing was changed: {error}",
            f"命令无法启动，没有做任何修改：{error}",
        )
        return {"command": line, "is_ok": False, "output": text, "output_zh": text.chinese}
    try:
        stdout, _ = await process.communicate(cluster.login.password.encode() if needs_login else b"")
    finally:
        # Wait even if cancelled, or the command could take effect after a scenario's cleanup.
        status = await process.wait()
    text = _append_exit_reason(printable_lines(stdout.decode(errors="replace").strip()), status)
    return {"command": line, "is_ok": status == 0, "output": text, "output_zh": text.chinese}


def _append_exit_reason(output: str, status: int) -> Text:
    """Append the exit status or signal if the command could not report its own failure."""
    if status < 0:
        ending = Text(
            f"was terminated by signal {-status} ({signal.strsignal(-status)})", f"被信号 {-status} 终止"
        )
    elif status and not output:
        ending = Text(f"exited with status {status} and no output", f"以状态 {status} 退出，没有输出")
    else:
        return Text(output, output)
    return Text(
        f"{output}\nThe command {ending}. It may or may not have taken effect.".lstrip(),
        f"{output}\n命令{ending.chinese}，无法确定是否已经生效。".lstrip(),
    )


async def run_checked(cluster: Cluster, arguments: Sequence[str]) -> Json:
    """Run a command, and raise ClusterError if it fails."""
    result = await run(cluster, arguments)
    if not result["is_ok"]:
        line = result["command"]
        raise ClusterError(
            Text(f"`{line}` failed: {result['output']}", f"`{line}` 失败：{result['output_zh']}")
        )
    return result
