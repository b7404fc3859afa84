"""One run of a member, from a start to the next stop: what its parts share, and how they end."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext, suppress
from typing import Any, Final

from kvstore.errors import SERVER_STOPPED, ApiError
from kvstore.storage.errors import StateError
from quorumlog_server.files.disk_reserve import DiskReserve
from quorumlog_server.member.out_of_space import SteppedAside
from quorumlog_server.monitoring.monitor import Monitor
from quorumlog_server.monitoring.unready import Cause, UnreadyStatus
from quorumlog_server.service_manager import notify
from quorumlog_server.settings.flags import ServeConfig
from raft import FaultyTransport, LogStalled, Node, RaftError, Stopping

logger = logging.getLogger("quorumlog.serve")

STOP_S_MAX: Final = 10.0
"""The timeout of a clean stop. If it took longer, a supervisor might kill the process first."""

STOP_WAITS_S_MAX: Final = 6.0
"""How long the steps of a stop may wait in total for participants, proposals and clients. Without a
quorum each step would use up its own timeout, and their sum exceeds `STOP_S_MAX`. A leader's handover does
not count, since the other members would pay for its failure."""


class Host:
    """The hooks into the member's process. These defaults suit one that outlives its member, such as that of
    a test. process.py has the one of `serve`.

    Sockets, clocks and files are not part of this. All layers get them from the event loop and the standard
    library, so that is where the simulator replaces them.
    """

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


class EndedEarly(Exception):
    """The run should end before its start is done."""


def is_from_closed_store(error: BaseException) -> bool:
    """Return whether an error only says that the store is closed. A failing node closes it before it reports
    why."""
    return isinstance(error, ApiError) and error.message == SERVER_STOPPED.message


class Run:
    """The state that the parts of a running member share. The first fatal error of any part ends all of
    them."""

    def __init__(self, config: ServeConfig, host: Host, reserve: DiskReserve, unready: UnreadyStatus) -> None:
        self.config = config
        self.host = host
        self.reserve = reserve
        self.unready = unready
        self.stack = AsyncExitStack()
        """Stops the parts, in the reverse order of their starts."""
        self.ended = asyncio.Event()
        """Set by a request to stop, or by a fatal error, which is in `fatal`."""
        self.fatal: BaseException | None = None
        self.faults: FaultyTransport | None = None
        """None without --enable-fault-injection: then nothing stands between the node and its network."""
        self.outdated: set[int] = set()
        """The members that the transport refuses unless they name their release (`track_outdated`)."""
        self._is_stopping = False
        self._waits_end_s = math.inf

    async def serve(self, start: Callable[[Run], Coroutine[Any, Any, None]]) -> None:
        """Call `start`, wait for the end, and stop what was started. Raises the fatal error, if any."""
        try:
            with suppress(EndedEarly):
                await start(self)
            await self.ended.wait()
        except Exception as error:
            if is_from_closed_store(error):
                await self.ended.wait()  # for the node's own error
            if self.fatal is None:  # else the start failed because the node had ended
                if not isinstance(error, (RaftError, StateError, OSError)):
                    raise
                self.fatal = error
        finally:
            self._is_stopping = True
            self._waits_end_s = asyncio.get_running_loop().time() + STOP_WAITS_S_MAX
            if self.fatal is None:  # otherwise the process fails, or goes on: systemd would then kill it
                notify("STOPPING=1\nSTATUS=stopping")
            self.host.on_stopping()
            try:
                async with asyncio.timeout(STOP_S_MAX):
                    await self.stack.aclose()
            except TimeoutError:
                logger.error("the stop took longer than %g s and was given up", STOP_S_MAX)
                self.host.abort(self.fatal)
        if isinstance(self.fatal, LogStalled):
            # A normal exit would wait for threads of Python and LevelDB, which wait for the disk.
            self.host.abort(self.fatal)
        if self.fatal is not None:
            raise self.fatal
        logger.info("stopped")

    def wait_left_s(self) -> float:
        """Return how much longer the steps of the stop may wait for others."""
        return max(self._waits_end_s - asyncio.get_running_loop().time(), 0.0)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Run `work` in the background. If it fails, its error ends the run, unless it only shows
        that the node has ended: that has a reason of its own."""
        task = asyncio.ensure_future(work)
        task.set_name(f"serve {name}")

        async def end() -> None:
            task.cancel()
            await asyncio.wait([task])

        def ended(done: asyncio.Task[None]) -> None:
            error = None if done.cancelled() else done.exception()
            if error is not None and not (isinstance(error, Stopping) or is_from_closed_store(error)):
                self.fail(error)

        task.add_done_callback(ended)
        self.stack.push_async_callback(end)

    def fail(self, error: BaseException) -> None:
        if self.fatal is None and not self._is_stopping:
            self.fatal = error
            self.ended.set()

    def step_aside(self, cause: Cause) -> None:
        self.fail(SteppedAside(cause))
