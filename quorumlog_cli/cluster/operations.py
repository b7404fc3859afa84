"""The local cluster's commands. Each prints its result, and raises ClusterError on failure."""

import os
import shutil
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from quorumlog._text.printable import printable
from quorumlog_cli.cluster import faults, stale
from quorumlog_cli.cluster.launch import check_sockets, last_log_lines, launch
from quorumlog_cli.cluster.node import ClusterError, Node, State
from quorumlog_cli.cluster.numbering import FIRST_COORDINATOR_PORT, FIRST_PORT, PORT_VARIABLE, SIZE_MAX
from quorumlog_cli.cluster.ports import check_ports
from quorumlog_cli.cluster.record import Cluster, check_unused
from quorumlog_cli.console.exits import UsageError, complain
from quorumlog_cli.console.hints import shell_path
from quorumlog_cli.console.output import Output
from quorumlog_server.compiled import CONSEQUENCE, local_remedy
from quorumlog_server.source_tree import SOURCE_TREE

START_S: Final = 60.0
"""The startup timeout, long enough to replay a large log. If a node dies, the wait ends immediately."""
DATA_LOSS_MARKER: Final = "quorumlog member replace"
"""Appears in the last log line of a node that its peers reject because it lost its data."""
STOP_S: Final = 20.0

_ROW: Final = "{:<5} {:<8} {:<8} {:<23} {:<23} {:<11} {:>5} {:>9} {}"
_HEADER: Final = ("NODE", "STATE", "PID", "CLIENT", "PEER", "ROLE", "TERM", "APPLIED", "FAULTS")
_FIELDS: Final = ("name", "state", "pid", "client_url", "peer_url", "role", "term", "applied_index", "faults")
"""The JSON keys for the columns of `_HEADER`."""


def start(cluster: Cluster, output: Output, size: int | None = None) -> None:
    """Start the nodes, and print the next steps."""
    is_new = cluster.size == 0
    start_nodes(cluster, output, size)
    if sys.stderr is not None:  # stdout is reserved for the table, which scripts parse
        with suppress(OSError):  # the cluster is up even if stderr is closed
            print("", *map(printable, _next_steps(cluster, is_new)), sep="\n", file=sys.stderr)
    _warn_if_slow(cluster)


def start_nodes(cluster: Cluster, output: Output, size: int | None) -> None:
    """Start a new cluster, or the stopped and paused nodes of an existing cluster."""
    is_new = cluster.size == 0
    if is_new:
        _plan_cluster(cluster, size)
    elif size not in (None, len(cluster.numbers)):
        raise ClusterError(_resize_hint(cluster, size))
    if moved := list(filter(stale.has_moved, cluster.nodes)):
        complain(cluster.name, f"restarting {_join_names(moved)}, since the cluster's directory has moved")
        _stop_nodes(moved, output)
    read_is_linearizable = not has_faults(cluster, output)
    check_ports(node for node in cluster.nodes if node.state == "stopped")
    if is_new or all(node.state == "stopped" for node in cluster.nodes):
        cluster.save()  # the user may have chosen other ports for transactions
    for node in cluster.nodes:
        if node.state == "stopped":
            launch(cluster, node, os.environ)
        elif node.state == "paused":
            node.signal(signal.SIGCONT)
            _print(output, f"resuming {node.name}")
    wait_until_serving(cluster, cluster.nodes, linearizable=read_is_linearizable)
    status(cluster, output)


def _resize_hint(cluster: Cluster, size: int) -> str:
    current, program = len(cluster.numbers), cluster.program
    change = f"add {size - current}" if size > current else f"remove {current - size}"
    command = f"{program} add" if size > current else f"{program} remove NODE"
    return (
        f"the cluster in {cluster.directory} has {current} node{'s' if current > 1 else ''}, not {size}. "
        f"To keep its data, {change} with `{command}`. To start over, delete it with `{program} wipe`"
    )


def _next_steps(cluster: Cluster, is_new: bool) -> Iterator[str]:
    url = cluster.nodes[0].coordinator_url
    yield f"The web page is at {url}/"
    yield f"It lists transactions. To watch the nodes and their logs instead: {cluster.program} ui"
    if cluster.port != FIRST_PORT:
        yield f"Commands need {PORT_VARIABLE}={cluster.port} in their environment"
    if cluster.coordinator_port != FIRST_COORDINATOR_PORT:
        yield f"Your services need QUORUMLOG_COORDINATOR={url}"
    if is_new:
        yield f"The data is in {cluster.directory}. Try: {_client_command(cluster)} put greeting hello"


def _warn_if_slow(cluster: Cluster) -> None:
    from quorumlog_cli.cluster.probe import lacks_compiled_modules

    if slow := [node.name for node in cluster.nodes if lacks_compiled_modules(node)]:
        remedy = local_remedy(_restart_instructions(cluster))
        complain(cluster.name, f"warning: on {', '.join(slow)}, {CONSEQUENCE}. {remedy}")


def _restart_instructions(cluster: Cluster) -> str:
    """Return instructions for restarting with the current code. In a clone, only cluster.sh recompiles."""
    program = shell_path(SOURCE_TREE / "cluster.sh") if SOURCE_TREE else cluster.program
    return f"run `{program} stop`, then `{program} start`"


def _client_command(cluster: Cluster) -> str:
    """Return the command that sends requests to this cluster."""
    is_default = cluster.port == FIRST_PORT and cluster.program == "quorumlog cluster"
    return "quorumlog" if is_default else f"{cluster.program} ctl"


def _plan_cluster(cluster: Cluster, size: int | None) -> None:
    """Choose a new cluster's size and token. Raises ClusterError if it cannot run here."""
    cluster.size = size or 3
    cluster.numbers = list(range(1, cluster.size + 1))
    cluster.token = os.urandom(8).hex()
    check_sockets(cluster.directory)
    check_ports(cluster.nodes)


def restore(
    cluster: Cluster,
    output: Output,
    backup: str,
    size: int | None = None,
    *,
    bump_revision: int | None = None,
) -> None:
    """Start a new cluster from a backup."""
    from coordinator.storage.keys import FORMAT
    from quorumlog_cli.cluster.probe import may_have_key
    from quorumlog_cli.cluster.restore import restore_nodes
    from quorumlog_server.backup.report import backup_recovery

    _plan_cluster(cluster, size)
    summary, revision = restore_nodes(
        cluster, backup, bump_revision, lambda warning: _print(output, f"warning: {warning}")
    )
    cluster.save()
    _print(output, f"restored {backup}: revision {revision}")
    if not summary.is_from_etcd:
        _print(output, backup_recovery(summary).report)
    for warning in summary.warnings:
        _print(output, f"warning: {warning}")
    start(cluster, output)
    if may_have_key(cluster.nodes[0], FORMAT):
        tx = f"{_client_command(cluster)} tx"
        _print(
            output,
            f"Its distributed transactions are paused until `{tx} resume`. `{tx} list --stuck 1s` shows what "
            "would resume. Never resume them in a copy of a running cluster",
        )


def status(cluster: Cluster, output: Output) -> int:
    """Print the nodes, as a table or as JSON. Return 0 if all are running, and 1 otherwise."""
    from quorumlog_cli.cluster.probe import PROBE_TIMEOUT_S, Serving, query

    processes = {node: node.process() for node in cluster.nodes}
    running = [node for node, (_, state) in processes.items() if state == "running"]
    answers = query(running, PROBE_TIMEOUT_S, linearizable=False)
    links = faults.active(cluster)
    rows = []
    for node, (pid, state) in processes.items():
        answer = answers.get(node.number)
        raft = answer if isinstance(answer, Serving) else ("unanswering" if answer else None, None, None)
        rows.append(
            (node.name, state, pid or None, node.client_url, node.peer_url, *raft, links.get(node.number))
        )
    if output.is_json:
        output.json(
            [
                dict(zip(_FIELDS, row, strict=True), coordinator_url=node.coordinator_url)
                for node, row in zip(processes, rows, strict=True)
            ]
        )
    else:
        for cells in (_HEADER, *rows):
            _print(output, _ROW.format(*("-" if cell is None else cell for cell in cells)))
    warn_if_stale(cluster)
    return int(len(running) < len(processes))


def warn_if_stale(cluster: Cluster) -> None:
    if moved := list(filter(stale.has_moved, cluster.nodes)):
        complain(
            cluster.name,
            f"warning: the cluster's directory has moved, so {_join_names(moved)} will fail without a "
            f"restart. Run `{cluster.program} start`",
        )
    elif older := stale.find_outdated(cluster.nodes):
        complain(
            cluster.name,
            f"warning: quorumlog has changed, but the old code is still running on {_join_names(older)}. To "
            f"use the new code, {_restart_instructions(cluster)}. The data is kept",
        )


def _join_names(nodes: Sequence[Node]) -> str:
    return ", ".join(node.name for node in nodes)


def stop(cluster: Cluster, output: Output, node: Node | None = None) -> None:
    """Stop one node or all of them, cleanly if possible."""
    _stop_nodes(cluster.nodes if node is None else [node], output)
    _print(output, "stopped" if node is None else f"{node.name} is stopped")


def _stop_nodes(nodes: Sequence[Node], output: Output) -> None:
    """Stop the running nodes among `nodes`. Print nothing on success."""
    # Signal all nodes before waiting for any, or a leader that stops last would lose its followers first.
    signalled = [node for node in nodes if node.signal(signal.SIGTERM)]
    for node in signalled:
        node.signal(signal.SIGCONT)
    for node in signalled:
        _await_exit(node, output)


def _await_exit(node: Node, output: Output) -> None:
    """Wait for a node to exit after SIGTERM. A second SIGTERM would make it skip its cleanup."""
    if not node.wait_for("stopped", STOP_S):
        node.signal(signal.SIGKILL)
        _print(output, f"{node.name} did not stop within {STOP_S:g} s: killed")
        _await_kill(node)


def _await_kill(node: Node) -> None:
    if not node.wait_for("stopped", STOP_S):
        raise ClusterError(f"{node.name} has not exited after SIGKILL; its disk may be hanging")


def send_signal(output: Output, node: Node, number: int, expected: State) -> None:
    """Signal a running node, and wait for the signal to take effect."""
    if not node.signal(number):
        raise ClusterError(f"{node.name} is not running")
    if not node.wait_for(expected, STOP_S):
        raise ClusterError(f"{node.name} is {node.state}, not {expected}, after {STOP_S:g} s")
    _print(output, f"{node.name} is {expected}")


def restart(cluster: Cluster, output: Output, node: Node) -> None:
    from quorumlog_cli.cluster.members import voters

    _stop_nodes([node], output)
    check_ports([node])
    launch(cluster, node, os.environ)
    wait_until_serving(cluster, [node], linearizable=False)
    voting = voters(cluster)
    running = sum(voter.state == "running" for voter in voting)
    has_majority = 2 * running > len(voting)
    if not has_majority:
        _print(
            output,
            f"{running} of {len(voting)} nodes are running, less than a majority: the cluster accepts no "
            "writes until you start more",
        )
    wait_until_serving(cluster, [node], linearizable=has_majority and not has_faults(cluster, output))
    _print(output, f"{node.name} is serving at {node.client_url}")


def add(cluster: Cluster, output: Output, option: str | None = None) -> None:
    """Add a node and start it. It becomes a voter unless `option` is --learner."""
    from quorumlog_cli.cluster.members import find_member_id, promote, request

    if option not in (None, "--learner"):
        raise UsageError("add takes only --learner")
    number = next((n for n in range(1, SIZE_MAX + 1) if n not in cluster.numbers), None)
    if number is None:
        raise ClusterError(f"there are {SIZE_MAX} nodes already, which is the limit")
    node = cluster.node(number)
    check_ports([node])
    check_unused(node)
    # The member already exists if an earlier call was killed after adding it. A new member starts as a
    # learner, since it must catch up.
    if find_member_id(cluster, node) is None:
        request(
            cluster,
            lambda client: client.member_add([node.peer_url], is_learner=True, name=node.name),
            f"{node.name} was not added (if there is a learner already, promote or remove that one first)",
        )
    _remove(node.data_dir)
    cluster.record_join(number)
    launch(cluster, node, os.environ)
    wait_until_serving(cluster, [node], linearizable=False)
    if option is None:
        promote(cluster, node, START_S)
        wait_until_serving(cluster, [node], linearizable=True)
    status(cluster, output)


def remove(cluster: Cluster, output: Output, node: Node) -> None:
    """Remove a node from the cluster. Delete its data, but keep its log."""
    from quorumlog_cli.cluster.members import find_member_id, request

    if len(cluster.numbers) == 1:
        raise ClusterError(f"{node.name} is the only node; to delete the cluster: {cluster.program} wipe")
    member = find_member_id(cluster, node)
    if member is not None:  # None if an earlier call was killed after removing it
        request(cluster, lambda client: client.member_remove(member), f"{node.name} was not removed")
    _stop_nodes([node], output)  # a removed node usually exits once it learns of its removal
    check_unused(node)
    cluster.record_removal(node.number)
    _remove(node.data_dir)
    node.pid_file.unlink(missing_ok=True)
    _print(output, f"{node.name} is removed; its log is in {node.log}")


def replace(cluster: Cluster, output: Output, node: Node) -> None:
    """Replace a node with a new, empty member."""
    from quorumlog_cli.cluster.members import find_member_id, request

    member = find_member_id(cluster, node)
    if member is None:
        raise ClusterError(
            f"no member has the URL {node.peer_url}: run {cluster.program} remove {node.number}, then add"
        )
    was_stopped = node.state == "stopped"
    _stop_nodes([node], output)
    check_unused(node)
    check_ports([node])
    try:
        request(
            cluster,
            lambda client: client.member_replace(member, [node.peer_url], name=node.name),
            f"{node.name} was not replaced",
        )
    except ClusterError:
        if not was_stopped:
            launch(cluster, node, os.environ)
        raise
    cluster.record_join(node.number)
    _remove(node.data_dir)
    launch(cluster, node, os.environ)
    wait_until_serving(cluster, [node], linearizable=True)
    status(cluster, output)


def wipe(cluster: Cluster, output: Output, node: Node | None = None) -> None:
    """Delete a stopped node's data, or kill all nodes and delete the cluster."""
    if node is not None:
        _wipe_node(cluster, output, node)
        return
    for member in cluster.nodes:
        if member.state == "stopped":
            check_unused(member)
    for member in cluster.nodes:
        member.signal(signal.SIGKILL)
    for member in (*cluster.nodes, *map(cluster.node, cluster.removed)):
        _await_kill(member)
        _remove(member.home)
    _remove(cluster.staging_directory)
    (cluster.directory / "cluster").unlink()
    if not any(cluster.directory.iterdir()):  # other files in it are not ours
        cluster.directory.rmdir()
    _print(output, "wiped")


def _wipe_node(cluster: Cluster, output: Output, node: Node) -> None:
    if node.state != "stopped":
        raise ClusterError(f"{node.name} is running: stop it first ({cluster.program} stop {node.number})")
    check_unused(node)
    _remove(node.home)
    _print(
        output,
        f"the data of {node.name} is deleted; the other members will not let it rejoin under its old ID",
    )
    _print(output, f"(to replace it with a new member: {cluster.program} replace {node.number})")


def _print(output: Output, text: str) -> None:
    """Print a line and flush it, since a command may take a while."""
    output.line(text)
    output.flush()


def _remove(directory: os.PathLike[str]) -> None:
    if os.path.lexists(directory):
        shutil.rmtree(directory)


def has_faults(cluster: Cluster, output: Output) -> bool:
    """Return whether a running node has faults, and warn if so: linearizable reads may be slow or fail."""
    if all(links == "none" for links in faults.active(cluster).values()):
        return False
    _print(
        output,
        f"network faults are active, so some nodes may have no leader. `{cluster.program} faults` lists "
        f"them, and `{cluster.program} heal` removes them",
    )
    return True


def wait_until_serving(cluster: Cluster, nodes: Sequence[Node], *, linearizable: bool) -> None:
    """Wait until the nodes serve requests. On failure, print their last log lines and raise ClusterError."""
    from quorumlog_cli.cluster.probe import NotServing, query

    failed = []
    lost = []
    for number, answer in query(nodes, START_S, linearizable=linearizable).items():
        if isinstance(answer, NotServing):
            failed.append(cluster.node(number))
            lines = last_log_lines(failed[-1])
            heading = "Its last log lines:" if lines else "It has logged nothing"
            complain(cluster.name, f"{failed[-1].name} is not serving: {answer.reason}. {heading}")
            for line in lines:
                complain(failed[-1].name, line)
            if lines and DATA_LOSS_MARKER in lines[-1]:
                lost.append(number)
    if lost:
        commands = ", ".join(f"{cluster.program} replace {number}" for number in lost)
        raise ClusterError(
            f"the other members reject a node that has lost its data. If they form a majority: {commands}. "
            "If not, see `quorumlog manual backup`"
        )
    if failed:
        check_sockets(cluster.directory)  # the directory may have moved to another file system
        raise ClusterError(_startup_advice(cluster.program, failed))


def _startup_advice(program: str, failed: Sequence[Node]) -> str:
    """Return advice for unresponsive nodes. A running node may just be waiting for its peers."""
    if exited := [node for node in failed if node.state == "stopped"]:
        return (
            f"{_join_names(exited)} exited. Fix the cause, and run {program} start again; "
            f"for details: {program} logs {exited[0].number}"
        )
    return (
        f"on a busy machine, run {program} start again to wait longer; "
        f"for details: {program} logs {failed[0].number}, or {program} ctl doctor"
    )
