"""What a member needs from the process that it runs in.

Sockets, clocks and files are not part of this. All layers get them from the event loop and the standard
library, so that is where the simulator replaces them.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from quorumlog_server.monitoring.monitor import Monitor
from raft import Node


class Host:
    """A process that outlives its member, such as that of a test. process.py has the one of `serve`."""

    def node_options(self) -> dict[str, Any]:
        """Return further arguments for `Node.start`, such as workers for disk I/O that need no threads."""
        return {}

    def watching_loop(self) -> AbstractContextManager[None]:
        """Return a context in which an event loop that hangs ends the process."""
        return nullcontext()

    def on_started(self, node: Node, monitor: Monitor) -> None:
        """Called when all parts of the member run."""

    def on_ready(self) -> None:
        """Called when the member knows a leader, and has served a write."""

    def on_stopping(self) -> None:
        """Called when the member begins to stop."""

    def on_stepped_aside(self) -> None:
        """Called when the member has stopped, and will start again."""

    def abort(self, error: BaseException | None) -> None:
        """End the process without cleaning up, if it belongs to the member."""
