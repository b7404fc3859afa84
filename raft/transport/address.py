"""Converts etcd-style member URLs into addresses to dial or listen on."""

import contextlib
import errno
import ipaddress
import re
import socket
from urllib.parse import urlsplit

from ngrpc.sockets.addresses import listening_host
from raft.transport.interface import ListenError


def address_of(url: str, *, may_be_https: bool = False) -> str:
    """Return the host:port of `url`, with an IPv6 host in brackets. Raises ValueError, which names the URL.

    The URL must be http://host:port with a valid host name, and nothing else. etcd does not allow a path
    either.
    """
    address = stored_address_of(url, may_be_https=may_be_https)
    if not is_host(address.rpartition(":")[0].strip("[]")):
        raise ValueError(f"bad URL {url!r}: invalid host name")
    return address


def stored_address_of(url: str, *, may_be_https: bool = False) -> str:
    """Like `address_of`, for a URL from the log. Skips the host check, since a member must be able to start
    with any URL in its log. Raises ValueError."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise ValueError(f"bad URL {url!r}: {error}") from None
    if parts.scheme != "http" and not (may_be_https and parts.scheme == "https"):
        raise ValueError(f"bad URL {url!r}: the scheme must be http{' or https' if may_be_https else ''}")
    if not parts.hostname or port is None:
        raise ValueError(f"bad URL {url!r}: it must be http://host:port")
    if parts.path not in ("", "/") or parts.query or parts.fragment or parts.username is not None:
        raise ValueError(f"bad URL {url!r}: nothing may follow the port")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{host}:{port}"


def without_tls_scheme(url: str, *, has_tls: bool) -> str:
    """Return a peer URL as it is stored: with http, since TLS is a setting of each member (ADR 0021).

    Raises ValueError for an https URL if this member has no TLS.
    """
    if url[:6].lower() != "https:":
        return url
    if not has_tls:
        raise ValueError(f"the URL {url!r} needs TLS: pass transport=TransportOptions(tls=PeerTls(...))")
    return "http:" + url[6:]


_NAME = re.compile(rb"[A-Za-z0-9._-]{1,254}")


def is_host(host: str) -> bool:
    """Whether `host` is an IPv6 address without brackets, an IPv4 address, or a valid host name.

    Invalid names must be rejected here: resolving "n3..example.com" raises UnicodeError rather than OSError,
    which would crash a member that probes the address.
    """
    try:
        if ":" in host:
            ipaddress.IPv6Address(host)
            return True
        return _NAME.fullmatch(host.encode("idna")) is not None
    except ValueError:
        return False


_HOST = re.compile(r"[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]")


def check_address(address: str) -> None:
    """Raise ValueError unless `address`, which a peer advertises, is exactly host:port.

    This is stricter than for URLs in the configuration: only plain names and numbers, and a port that can be
    dialled.
    """
    host, _, port = address.rpartition(":")
    is_port = port.isascii() and port.isdecimal() and len(port) <= 5 and 0 < int(port) <= 65535
    if not _HOST.fullmatch(host) or not is_host(host.strip("[]")) or not is_port:
        raise ValueError(f"bad address {address!r}: it must be host:port")


def is_address(address: str) -> bool:
    """Whether `check_address` accepts the address."""
    try:
        check_address(address)
    except ValueError:
        return False
    return True


def grpc_target(address: str) -> str:
    """Return the gRPC target for host:port. Without a scheme, gRPC could mistake the host for one: for
    "unix:2380" it would open a file."""
    return f"dns:///{address}"


def check_can_listen(address: str) -> None:
    """Raise ListenError with a readable reason if host:port cannot be bound now."""
    host, _, port = address.rpartition(":")
    try:
        address_infos = socket.getaddrinfo(
            listening_host(host.strip("[]")), int(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except OSError as error:
        raise ListenError(f"cannot listen on {address}: {error.strerror or error}") from error
    reasons = []
    for family, kind, protocol, _, target in address_infos:
        with contextlib.closing(socket.socket(family, kind, protocol)) as probe:
            # As servers do, so that lingering connections of an earlier process do not matter.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(target)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    in_use = ListenError(f"cannot listen on {address}: another process listens there")
                    in_use.address_in_use = str(address)
                    raise in_use from error
                reasons.append(str(error.strerror or error))
    # "localhost" often has two addresses, and on many machines one of them does not exist.
    if len(reasons) == len(address_infos):
        raise ListenError(f"cannot listen on {address}: {reasons[0]}")
