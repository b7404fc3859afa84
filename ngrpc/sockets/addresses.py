"""Addresses to listen on and to dial, written as in gRPC: "host:port", "dns:///host:port", "unix:PATH"."""

import asyncio
import contextlib
import errno
import os
import socket
import stat
from collections.abc import Callable
from math import inf
from typing import Any, Final, NamedTuple

from quorumlog.keepalive import enable_keepalive

BACKLOG: Final = 1024
"""The listen backlog. The kernel may cap it."""


NEXT_ADDRESS_DELAY_S: Final = 0.25
"""The delay before also trying a host name's next address (RFC 8305)."""


class HostPort(NamedTuple):
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_target(target: str) -> HostPort | str:
    """Return a host and a port, or the path of a UNIX socket. Raises ValueError."""
    if target.startswith("unix:") and target != "unix:":
        path = target.removeprefix("unix:")
        return path.removeprefix("//") if path.startswith("///") else path
    for scheme in ("dns:///", "dns:", "ipv4:", "ipv6:"):
        if target.startswith(scheme):
            target = target.removeprefix(scheme)
            break
    host, _, port = target.rpartition(":")
    if not host or not port.isascii() or not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"bad address {target!r}: it must be host:port or unix:PATH")
    return HostPort(host.removeprefix("[").removesuffix("]"), int(port))


def listening_host(host: str) -> str:
    """Return the host to bind for `host`. "::" means all IPv4 and IPv6 addresses, or only IPv4 if the kernel
    has no IPv6. "0.0.0.0" means IPv4 only."""
    if host == "::":
        try:
            socket.socket(socket.AF_INET6).close()
        except OSError as error:
            if error.errno == errno.EAFNOSUPPORT:
                return "0.0.0.0"  # noqa: S104  # the caller requested all addresses
    return host


def listening_sockets(target: str, *, reuses_port: bool) -> list[socket.socket]:
    """Return a bound socket for each address of `target`. Raises OSError, ValueError."""
    endpoint = parse_target(target)
    if isinstance(endpoint, str):
        return [_unix_socket(endpoint)]
    host = listening_host(endpoint.host)
    candidates = socket.getaddrinfo(host, endpoint.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    bound: list[socket.socket] = []
    last_error: OSError | None = None
    port = endpoint.port
    for family, kind, protocol, _, address in candidates:
        listening = socket.socket(family, kind, protocol)
        try:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if reuses_port:
                listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, endpoint.host != "::")
            # If port 0 was requested, all addresses use the port that the first one got.
            listening.bind((address[0], port, *address[2:]))
            listening.listen(BACKLOG)
        except OSError as error:
            listening.close()
            if endpoint.port and error.errno == errno.EADDRINUSE:
                # Otherwise some clients would reach this server, and others a different server.
                for other in bound:
                    other.close()
                raise
            last_error = error
            continue
        port = listening.getsockname()[1]
        bound.append(listening)
    # "localhost" often has two addresses, and on many machines one of them does not exist.
    if not bound:
        raise last_error or OSError(f"{target} has no address")
    return bound


def _unix_socket(path: str) -> socket.socket:
    # A stale socket file would block the path.
    with contextlib.suppress(FileNotFoundError):
        if stat.S_ISSOCK(os.stat(path).st_mode) and not _is_listening(path):
            os.unlink(path)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listening.bind(path)
        listening.listen(BACKLOG)
    except OSError:
        listening.close()
        raise
    return listening


def _is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        try:
            sock.connect(path)
        except ConnectionRefusedError:
            return False
        except OSError:
            return True
        return True


async def resolve_endpoint(endpoint: HostPort | str) -> list[HostPort | str]:
    """Return the numeric addresses of `endpoint`, in the resolver's order. Raises OSError."""
    return [endpoint] if isinstance(endpoint, str) else [*await resolve_host(endpoint)]


async def resolve_host(endpoint: HostPort) -> list[HostPort]:
    try:
        # A numeric address needs no resolver, and thus no thread.
        socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        return [endpoint]
    except socket.gaierror:
        return [HostPort(address, endpoint.port) for address in await look_up(endpoint.host)]
    except UnicodeError as error:  # an invalid name, such as "a..b"
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known") from error


async def look_up(name: str) -> tuple[str, ...]:
    """Return the addresses of a host name. Raises the resolver's OSError.

    Every call queries the resolver, so that address changes take effect immediately. While the name server is
    down, the last answer is used regardless of age, so that a cluster survives the outage.
    """
    from quorumlog.io import LoopIo  # imported late: most commands dial a numeric address
    from quorumlog.names import host_named

    host = host_named(name)
    try:
        return await host.resolve(LoopIo(), inf, use_cache=False)
    except OSError as error:
        if stale := host.addresses:
            return stale
        raise error.__cause__ or error from None


async def connect[Protocol: asyncio.BaseProtocol](
    endpoint: HostPort | str, protocol_factory: Callable[[], Protocol], **tls: Any
) -> Protocol:
    """Connect to an address returned by `resolve_endpoint`. Raises OSError.

    The event loop must create the socket. If it were given a socket and the peer closed the connection
    immediately, both uvloop 0.23 and, later, Python would close the descriptor, which by then may belong to
    another file.
    """
    loop = asyncio.get_running_loop()
    if isinstance(endpoint, str):
        _, protocol = await loop.create_unix_connection(protocol_factory, endpoint, **tls)
    else:
        transport, protocol = await loop.create_connection(protocol_factory, *endpoint, **tls)
        if not transport.is_closing() and (sock := transport.get_extra_info("socket")):
            enable_keepalive(sock)
    return protocol
