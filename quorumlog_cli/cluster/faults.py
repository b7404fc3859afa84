"""Injects faults into the links between the nodes, and forces log compactions.

A cut is applied at both ends of a link, so it holds even if one end is unreachable, or restarts and loses
its own faults.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from quorumlog._text.words import split_list
from quorumlog_cli.cluster.node import Node
from quorumlog_cli.cluster.numbering import SIZE_MAX
from quorumlog_cli.cluster.record import Cluster, no_such_node, resolve_node
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output, OutputError
from quorumlog_cli.console.runner import report_output_failure
from quorumlog_server.faults.client import (
    COMPACT_TIMEOUT_S,
    AskError,
    NotRunning,
    PendingRequest,
    delay_ms,
    describe_counters,
    describe_links,
    loss_percent,
)

TIMEOUT_S: Final = 3.0

type Request = dict[str, Any]
type Requests = dict[Node, Request]
type Responses = dict[Node, dict[str, Any] | AskError]


def _set_request(*links: dict[str, Any]) -> Request:
    return {"op": "set", "links": list(links)}


def parse_groups(text: str, cluster: Cluster) -> list[list[Node]]:
    """Parse groups such as "1,2|3,4,5". Unlisted nodes form one more group. Raises UsageError."""
    named_groups = [split_list(group) or [""] for group in text.split("|")]
    _check_size({name for names in named_groups for name in names}, cluster)
    groups = [[resolve_node(name, cluster) for name in names] for names in named_groups]
    named = [node for group in groups for node in group]
    for node in named:
        if named.count(node) > 1:
            raise UsageError(f"node {node.number} appears twice in {text!r}")
    unlisted = [node for node in cluster.nodes if node not in named]
    groups += [unlisted] if unlisted else []
    if len(groups) < 2:
        raise UsageError(f"{text!r} is a single group of all nodes: there is nothing to cut")
    return groups


def _check_size(names: set[str], cluster: Cluster) -> None:
    """Check that the names fit the cluster's size. The UsageError lists the commands that grow it."""
    size = max((n for n in range(1, SIZE_MAX + 1) if names & {f"{n}", f"n{n}"}), default=0)
    if size > max(cluster.numbers):
        program = cluster.program
        raise UsageError(
            f"{no_such_node(str(size), cluster)}. To get {size} nodes, add {size - len(cluster.numbers)} "
            f"with `{program} add`, or start over without the data: `{program} wipe`, then `{program} start "
            f"{size}`"
        )


def partition(groups: Sequence[Sequence[Node]]) -> Requests:
    """Cut the links between the groups, and remove all other cuts."""
    requests = {}
    for group in groups:
        others = [node.peer_url for other in groups if other is not group for node in other]
        for node in group:
            requests[node] = _set_request({"peers": "all", "cut": False}, {"peers": others, "cut": True})
    return requests


def isolate(cluster: Cluster, node: Node) -> Requests:
    request = _set_request({"peers": [node.peer_url], "cut": True})
    return dict.fromkeys(cluster.nodes, request) | {node: _set_request({"peers": "all", "cut": True})}


def cut(_: Cluster, sender: Node, receiver: Node) -> Requests:
    """Cut the link in one direction. Raises UsageError."""
    if sender == receiver:
        raise UsageError("a node has no link to itself")
    return {
        sender: _set_request({"peers": [receiver.peer_url], "direction": "out", "cut": True}),
        receiver: _set_request({"peers": [sender.peer_url], "direction": "in", "cut": True}),
    }


def slow(_: Cluster, node: Node, delay: str) -> Requests:
    """Delay the messages to and from a node. Raises UsageError."""
    try:
        return {node: _set_request({"peers": "all", "delay_ms": delay_ms(delay)})}
    except ValueError as error:
        raise UsageError(str(error)) from None


def slow_links(cluster: Cluster, one_way_ms: int) -> Requests:
    """Delay every message between the nodes once, at its sender."""
    return dict.fromkeys(
        cluster.nodes, _set_request({"peers": "all", "direction": "out", "delay_ms": one_way_ms})
    )


def flaky(_: Cluster, node: Node, percent: str) -> Requests:
    """Drop a percentage of the messages to and from a node. Raises UsageError."""
    try:
        return {node: _set_request({"peers": "all", "loss_percent": loss_percent(percent)})}
    except ValueError as error:
        raise UsageError(str(error)) from None


def heal(cluster: Cluster) -> Requests:
    return {node: {"op": "heal"} for node in cluster.nodes}


def show(cluster: Cluster) -> Requests:
    return {node: {"op": "show"} for node in cluster.nodes}


def ask(requests: Mapping[Node, Request], timeout_s: float | None = None) -> Responses:
    """Send the requests to all running nodes concurrently, and return the responses."""
    pending: dict[Node, PendingRequest] = {}
    responses: Responses = {}
    for node, request in requests.items():
        if node.state == "running":
            try:
                pending[node] = PendingRequest(str(node.data_dir), request, timeout_s or TIMEOUT_S)
            except NotRunning:
                responses[node] = NotRunning("it is still starting, or was started without fault injection")
    for node, sent in pending.items():
        try:
            responses[node] = sent.answer()
        except AskError as error:
            responses[node] = error
    return responses


def active(cluster: Cluster) -> dict[int, str]:
    """Return the faults of each responding node, as one word: "none" or e.g. cut=n2;slow=100ms:n3."""
    return {
        node.number: describe_links(response["links"])
        for node, response in ask(show(cluster)).items()
        if isinstance(response, dict) and response.get("ok")
    }


def send_and_report(requests: Requests, output: Output, program: str, *, first_line: str = "") -> int:
    """Send the requests, print each node's result, and return the exit status.

    0: every running node accepted its request. 1: some node did not. 6 or 141: only the output failed."""
    responses = ask(requests)  # before printing: stdout may be closed, or the disk full
    is_query = all(request["op"] == "show" for request in requests.values())
    report = _Report(output, program)
    if first_line:
        report.line(first_line)
    for node in sorted(requests, key=lambda node: node.number):
        response, state = responses.get(node), node.state
        if isinstance(response, dict) and response.get("ok"):
            counters = f"  ({describe_counters(response['counters'])})" if is_query else ""
            links = describe_links(response["links"]) if response["links"] else "no faults"
            report.line(f"{node.name}  {links}{counters}")
        elif response is not None:
            reason = response if isinstance(response, AskError) else response.get("error")
            report.add_error(f"{node.name} could not be {'queried' if is_query else 'updated'}: {reason}")
        elif state == "paused":
            report.add_error(f"{node.name} is paused, and keeps its faults")
        else:
            report.line(f"{node.name}  {state}: will start without faults of its own")
    return report.exit_status()


def compact_logs(cluster: Cluster, output: Output) -> int:
    """Make all running nodes compact their Raft logs. Return the exit status, as `send_and_report` does."""
    responses = ask({node: {"op": "compact"} for node in cluster.nodes}, COMPACT_TIMEOUT_S + TIMEOUT_S)
    report = _Report(output, cluster.name)
    for node in cluster.nodes:
        match responses.get(node):
            case None:
                report.line(f"{node.name}  {node.state}: keeps its log")
            case {"compacted_index": index}:
                report.line(f"{node.name}  compacted its log up to entry {index}")
            case {"error": reason} | reason:
                report.add_error(f"{node.name}: {reason}")
    if not responses:
        report.add_error("no node is running")
    return report.exit_status()


class _Report:
    """Prints each node's result, and derives the exit status from them."""

    def __init__(self, output: Output, program: str) -> None:
        self._program = program
        self._output = output
        self._failure: OutputError | None = None
        self._has_errors = False

    def line(self, text: str) -> None:
        """Print a line on standard output. If that fails, errors are still printed."""
        if self._failure is None:
            try:
                self._output.line(text)
                self._output.flush()  # error messages may follow
            except OutputError as error:
                self._failure = error

    def add_error(self, text: str) -> None:
        complain(self._program, text)
        self._has_errors = True

    def exit_status(self) -> int:
        status = Exit.OK if self._failure is None else report_output_failure(self._program, self._failure)
        return Exit.REFUSED if self._has_errors else status
