"""The listening sockets of a server."""

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Callable

from ngrpc.options import Settings
from ngrpc.sockets.addresses import listening_sockets
from ngrpc.sockets.listener import Listener


class Ports:
    """Binds addresses immediately, so that their port numbers are known, and accepts connections after
    `listen`.

    `make_protocol` and `make_room` are passed to each `Listener`.
    """

    def __init__(
        self,
        settings: Settings,
        make_protocol: Callable[[], asyncio.Protocol],
        make_room: Callable[[], None] = lambda: None,
    ) -> None:
        self._settings = settings
        self._make_protocol = make_protocol
        self._make_room = make_room
        self._bound: list[tuple[list[socket.socket], ssl.SSLContext | None]] = []
        self._paths: list[str] = []
        """The paths of UNIX sockets."""
        self._listeners: list[Listener] = []

    def bind(self, address: str, context: ssl.SSLContext | None) -> int:
        """Bind an address, and return its port; 1 for a UNIX socket, as in grpcio. Raises RuntimeError."""
        try:
            sockets = listening_sockets(address, reuses_port=self._settings.reuses_port)
        except (OSError, ValueError) as error:
            raise RuntimeError(f"cannot listen on {address}: {error}") from error
        self._bound.append((sockets, context))
        name = sockets[0].getsockname()
        if isinstance(name, tuple):
            port: int = name[1]
            return port
        self._paths.append(name)
        return 1

    def listen(self) -> None:
        bound, self._bound = self._bound, []
        self._listeners += [
            Listener(
                listening,
                self._make_protocol,
                spare_descriptors=self._settings.spare_descriptors,
                make_room=self._make_room,
                tls=context,
                handshake_timeout_s=self._settings.handshake_timeout_s,
            )
            for sockets, context in bound
            for listening in sockets
        ]

    def accept_backlog(self) -> set[asyncio.Task[None]]:
        """Accept the connections in the backlog of each socket. Return the tasks that set them up."""
        return set().union(*(listener.accept_backlog() for listener in self._listeners))

    def close(self) -> None:
        for listener in self._listeners:
            listener.close()
        self._listeners.clear()
        for sockets, _ in self._bound:  # if the server never started
            for listening in sockets:
                listening.close()
        self._bound.clear()
        for path in self._paths:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
        self._paths.clear()
