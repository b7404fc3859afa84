"""The UNIX sockets between the relay and grpcio.

Abstract sockets need no writable directory, and leave nothing behind, but only Linux has them. Other systems
get socket files in a private directory.
"""

import os
import secrets
import socket
from tempfile import TemporaryDirectory


class AbstractSockets:
    """Sockets in Linux's abstract namespace."""

    def __init__(self) -> None:
        self._name = _random_name()
        self.target = f"unix-abstract:{self._name}"
        """The address for grpcio to listen on."""

    def connect(self, sock: socket.socket) -> str:
        """Connect to grpcio from a random address, and return that address in grpcio's notation. Never
        blocks. Raises OSError."""
        name = _random_name()
        sock.bind(f"\0{name}")
        sock.connect(f"\0{self._name}")
        return f"unix-abstract:{name}"

    def close(self) -> None:
        pass


class SocketFiles:
    """Socket files with the same interface as `AbstractSockets`."""

    def __init__(self) -> None:
        self._directory = TemporaryDirectory(prefix="ngrpc-")
        self._path = f"{self._directory.name}/grpcio"
        self.target = f"unix:{self._path}"

    def connect(self, sock: socket.socket) -> str:
        path = f"{self._directory.name}/{secrets.token_hex(8)}"  # macOS allows paths of up to 103 bytes
        sock.bind(path)
        try:
            sock.connect(self._path)
        finally:
            os.unlink(path)  # the socket keeps its address
        return f"unix:{path}"

    def close(self) -> None:
        self._directory.cleanup()


def local_sockets() -> AbstractSockets | SocketFiles:
    """Return abstract sockets if the system supports them, else socket files."""
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.bind(f"\0{_random_name()}")
        except OSError:
            return SocketFiles()
    return AbstractSockets()


def _random_name() -> str:
    return f"ngrpc-{secrets.token_hex(16)}"
