"""Polls the nodes for the timeline, but only while a page is open."""

import asyncio
import math
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.numbering import SIZE_MAX
from quorumlog_cli.cluster.record import Cluster, Settings, load
from quorumlog_cli.ui.states import NodeState, Report, observe
from quorumlog_cli.ui.timeline import Timeline
from quorumlog_server.faults.client import AskError

INTERVAL_S: Final = 0.1
SILENT_AFTER_S: Final = 1.0
IDLE_AFTER_S: Final = 10.0
"""Sampling continues for this long after the page's last request, so that a reload misses nothing."""


class _Poll(NamedTuple):
    task: asyncio.Task[Report]
    sent_s: float


class Sampler:
    """Polls the nodes. Each has at most one poll in flight, so a slow node delays no other."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.is_same_cluster = True
        """False once the cluster has been wiped."""
        self.timeline = Timeline()
        self._polls: dict[Node, _Poll] = {}
        self._answered_s: dict[Node, float] = {}
        self._problems: dict[Node, str] = {}
        self._member_ids: dict[Node, int] = {}
        self._threads = ThreadPoolExecutor(SIZE_MAX, "sampler")
        self._last_request_s = 0.0
        self._has_viewer = asyncio.Event()
        self._is_current = asyncio.Event()

    async def watch(self) -> None:
        """Record that a page is watching, and wait until the timeline is up to date."""
        self._last_request_s = time.monotonic()
        self._has_viewer.set()
        await self._is_current.wait()

    async def run(self) -> None:
        try:
            while True:
                await self._has_viewer.wait()
                await self._sample(SILENT_AFTER_S)
                self._is_current.set()
                while time.monotonic() - self._last_request_s < IDLE_AFTER_S:
                    await asyncio.gather(self._sample(INTERVAL_S), asyncio.sleep(INTERVAL_S))
                self._has_viewer.clear()
                self._is_current.clear()
                self.timeline.interrupt()
        finally:
            for poll in self._polls.values():
                poll.task.cancel()
            self._threads.shutdown(wait=False)

    async def _sample(self, timeout_s: float) -> None:
        self.refresh_members()
        nodes, now_s = self.cluster.nodes, time.monotonic()
        for node in nodes:
            if node not in self._polls and node.state == "running":
                observation = observe(node, nodes, self.timeline.tails[node.name].commit_index, self._threads)
                self._polls[node] = _Poll(asyncio.create_task(observation), now_s)
        if tasks := [poll.task for poll in self._polls.values() if poll.sent_s == now_s]:
            await asyncio.wait(tasks, timeout=timeout_s)
        received = {node: self._take_report(node) for node in nodes}
        states = {node.name: self._state(node, report) for node, report in received.items()}
        reports = [report for report in received.values() if report is not None]
        if reports:
            members = max(reports, key=lambda report: report.state.commit_index).members
            states = {name: replace(state, **members.get(name, {})) for name, state in states.items()}
        self.timeline.add(states, reports, time.time())

    def refresh_members(self) -> None:
        """Detect added or removed nodes, and a wiped cluster."""
        with suppress(ClusterError, OSError):  # the nodes run even if the file is damaged
            current = load(Settings(self.cluster.directory))
            self.is_same_cluster = current.token == self.cluster.token
            if self.is_same_cluster:
                self.cluster.numbers = current.numbers

    def _take_report(self, node: Node) -> Report | None:
        """Return the node's report, if it has arrived."""
        poll = self._polls.get(node)
        if poll is None or not poll.task.done():
            return None
        del self._polls[node]
        try:
            report = poll.task.result()
        except AskError as error:
            self._problems[node] = str(error)
            return None
        self._answered_s[node] = time.monotonic()
        self._problems.pop(node, None)
        if self._member_ids.setdefault(node, report.member_id) != report.member_id:  # it was replaced
            self._member_ids[node] = report.member_id
            del self.timeline.tails[node.name]
            return None
        return report

    def _state(self, node: Node, report: Report | None) -> NodeState:
        """Return a node's state. The process is checked after the reports have arrived, so the timeline
        never shows the effects of a kill before the kill itself."""
        old = self.timeline.states.get(node.name) or NodeState(node.name, "silent")
        state = replace(report.state, zone=old.zone, is_voter=old.is_voter) if report else old
        match node.state:
            case "stopped":
                return replace(state, process="stopped", problem="", faults=())
            case "paused":
                return replace(state, process="paused", problem="")
        if old.process == "stopped" and report is None:  # it is starting
            return replace(state, process="silent", role="")
        if old.process == "paused":  # it was just resumed
            self._answered_s[node] = time.monotonic()
            return replace(state, process="running")
        if time.monotonic() - self._answered_s.get(node, -math.inf) > SILENT_AFTER_S:
            return replace(state, process="silent", problem=self._problems.get(node, ""))
        return state
