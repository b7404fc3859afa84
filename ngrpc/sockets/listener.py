"""Accepts connections, and keeps descriptors free for the rest of the process.

A process without free descriptors cannot open files. The system gives each new socket the lowest free number.
Refusing connections with a high number therefore keeps all higher numbers free without any counting,
regardless of what else the process has open or how many listeners there are.

Event loops can also listen, but they accept every connection, and uvloop closes the port permanently when
accepting fails.
"""

import asyncio
import contextlib
import logging
import math
import resource
import socket
import ssl
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ngrpc.sockets.forks import close_socket_on_fork
from ngrpc.tls.handshake import Handshake, is_plaintext, reject_with_reply
from quorumlog.keepalive import enable_keepalive

logger = logging.getLogger(__name__)

_ACCEPT_BATCH_MAX: Final = 64
"""The limit on connections accepted per event loop iteration, so that other work is not starved."""
_BACKOFF_S: Final = 1.0
"""The backoff after a persistent failure, such as running out of descriptors or memory."""
_WARNING_INTERVAL_S: Final = 60.0
"""Minimum time between identical warnings."""
_REFUSALS_LOGGED_MAX: Final = 10
"""The limit on refused clients logged per interval. There may be many, and each may retry endlessly."""


def descriptors_max() -> int:
    """Return this process's file descriptor limit."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if allowed == resource.RLIM_INFINITY else allowed


class Listener:
    """Passes each connection to a protocol that `make_protocol` returns. Listens until `close`."""

    def __init__(
        self,
        listening: socket.socket,
        make_protocol: Callable[[], asyncio.Protocol],
        *,
        spare_descriptors: int,
        make_room: Callable[[], None] = lambda: None,
        tls: ssl.SSLContext | None = None,
        handshake_timeout_s: float | None = None,
        handshakes_max: float = math.inf,
        plaintext_reply: bytes = b"",
    ) -> None:
        """Start listening. `make_room` is called for each new connection when most descriptors are in use.

        With `handshakes_max` TLS handshakes in progress, a new handshake aborts the oldest, so that silent
        clients cannot lock others out. If `plaintext_reply` is set, plaintext clients receive that reply, and
        other refused clients receive a TLS alert.
        """
        self._loop = asyncio.get_running_loop()
        self._listening = listening
        self._make_protocol = make_protocol
        self._refusal_fd_min = max(descriptors_max() - spare_descriptors, 0)
        self._reclaim_fd_min = self._refusal_fd_min - self._refusal_fd_min // 8
        self._make_room = make_room
        self._tls = tls
        self._handshake_timeout_s = handshake_timeout_s if tls else None
        self._handshakes_max = handshakes_max if tls else math.inf
        self._plaintext_reply = plaintext_reply if tls else b""
        name = listening.getsockname()
        self._name = name if isinstance(name, str) else f"{name[0]}:{name[1]}"
        self._setup_tasks: dict[asyncio.Task[None], None] = {}
        """Connection setup tasks, oldest first."""
        self._resume_timer: asyncio.TimerHandle | None = None
        self._warned_s: dict[str, float] = {}
        listening.setblocking(False)
        close_socket_on_fork(listening, owner=self)
        self._listen()

    def accept_backlog(self) -> set[asyncio.Task[None]]:
        """Accept the connections in the backlog, which closing would reset. Return the tasks that set them
        up. Call `close` afterwards."""
        self._accept()
        return set(self._setup_tasks)

    def close(self) -> None:
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        self._loop.remove_reader(self._listening)
        self._listening.close()
        if self._plaintext_reply:  # refused clients may linger
            for task in self._setup_tasks:
                self._loop.call_soon(task.cancel)

    def _listen(self) -> None:
        self._resume_timer = None
        self._loop.add_reader(self._listening, self._accept)

    def _accept(self) -> None:
        for _ in range(_ACCEPT_BATCH_MAX):
            try:
                accepted, _ = self._listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                self._warn_of_shortage(
                    "cannot accept connections on %s (descriptor budget: %d): " + str(error)
                )
                self._loop.remove_reader(self._listening)
                self._resume_timer = self._loop.call_later(_BACKOFF_S, self._listen)
                return
            self._handle_accepted(accepted)

    def _handle_accepted(self, accepted: socket.socket) -> None:
        fd = accepted.fileno()
        if fd >= self._reclaim_fd_min:
            self._make_room()
        if fd >= self._refusal_fd_min:
            accepted.close()
            self._warn_of_shortage("connections on %s are refused: all %d available descriptors are in use")
            return
        if fd >= self._reclaim_fd_min:
            self._warn_of_shortage(
                "connections on %s will soon be refused: most of the %d available descriptors are in use"
            )
        accepted.setblocking(False)
        enable_keepalive(accepted)
        task = self._loop.create_task(self._begin(accepted))
        self._setup_tasks[task] = None
        task.add_done_callback(lambda _: self._setup_tasks.pop(task, None))
        if len(self._setup_tasks) > self._handshakes_max:
            oldest = next(iter(self._setup_tasks))
            del self._setup_tasks[oldest]
            # Let the task start first: if it were cancelled earlier, it would never close its socket.
            self._loop.call_soon(oldest.cancel)
            if self._should_log("handshakes"):
                logger.warning("too many TLS handshakes in progress on %s: aborting the oldest", self._name)

    async def _begin(self, accepted: socket.socket) -> None:
        with contextlib.suppress(OSError):  # clients may disconnect at any time, or time out
            with contextlib.ExitStack() as cleanup:
                cleanup.callback(accepted.close)
                log_refusal = partial(self._warn_of_refusal, accepted.getpeername())
                tls = self._tls
                if tls and self._plaintext_reply:
                    async with asyncio.timeout(self._handshake_timeout_s):
                        if await is_plaintext(accepted):
                            log_refusal("it does not speak TLS, but this port is https")
                            await reject_with_reply(accepted, self._plaintext_reply)
                            return
                    tls = Handshake.of(tls, lambda error: log_refusal(_describe_tls_error(error)))
                cleanup.pop_all()
            try:
                await self._loop.connect_accepted_socket(
                    self._make_protocol, accepted, ssl=tls, ssl_handshake_timeout=self._handshake_timeout_s
                )
            except ssl.SSLEOFError, ssl.SSLZeroReturnError:
                pass
            except ssl.SSLError as error:
                log_refusal(_describe_tls_error(error))

    def _warn_of_shortage(self, text: str) -> None:
        if self._should_log(text):
            logger.warning(text, self._name, self._refusal_fd_min)

    def _warn_of_refusal(self, name: Any, reason: str) -> None:
        host = name[0] if isinstance(name, tuple) else name
        if self._should_log(f"{host} {reason}", _REFUSALS_LOGGED_MAX):
            logger.warning("a client from %s was refused on %s: %s", host, self._name, reason)

    def _should_log(self, warning: str, warnings_max: float = math.inf) -> bool:
        """Return whether to log `warning`: not if it, or `warnings_max` others, were logged recently."""
        now_s = self._loop.time()
        self._warned_s = {key: at for key, at in self._warned_s.items() if now_s - at < _WARNING_INTERVAL_S}
        if warning in self._warned_s or len(self._warned_s) >= warnings_max:
            return False
        self._warned_s[warning] = now_s
        return True


def _describe_tls_error(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason for a failed TLS handshake."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not valid: {error.verify_message}"
    return f"TLS failed: {(error.reason or str(error)).replace('_', ' ').lower()}"
