"""Settings, named after grpcio's channel arguments. Unknown names are ignored, as in grpcio.

    ngrpc.server(options=[("grpc.max_concurrent_streams", 100)])

A client takes the same options, but has no connection memory limit, and pings only if configured to.
`maximum_concurrent_rpcs` limits the calls of a whole server. A request beyond a limit gets RESOURCE_EXHAUSTED
with a message that names the limit. When most descriptors are in use, idle connections are closed. When none
are left, new connections are refused.

Names and defaults:

    grpc.max_receive_message_length      4194304    bytes of a message, also after decompression; -1: 4 GiB
    grpc.max_concurrent_streams          1024       concurrent calls on a connection
    grpc.max_metadata_size               16384      bytes of a call's headers
    ngrpc.max_connection_bytes           67108864   bytes in memory for a connection: received, unsent, and in
                                                    nghttp2's queue. Large responses have separate
                                                    budgets of this size: see send_budget.py
    ngrpc.max_server_bytes               268435456  the same for all connections of a server
    ngrpc.stream_window_bytes            1048576    bytes that a call may receive before they are read
    ngrpc.max_flush_bytes                524288     bytes that a connection sends without yielding to the loop
    ngrpc.max_connections                0          0: as many as the descriptor limit allows
    ngrpc.spare_descriptors              0          descriptors kept for files and other connections; 0: a
                                                    quarter of the limit, up to 1024
    grpc.server_handshake_timeout_ms     20000      a new connection must start HTTP/2 within this time
    ngrpc.stalled_write_ms               60000      a connection is closed if the client stops reading
    grpc.keepalive_time_ms               7200000    a silent connection gets a ping after this time
    grpc.keepalive_timeout_ms            20000      and is closed if it does not reply within this time
    grpc.keepalive_permit_without_calls  0          1: also ping connections without calls
    grpc.max_connection_idle_ms          0          a connection without calls is closed after this; 0: never
    grpc.so_reuseport                    0          1: let other processes listen on the same port
    grpc.primary_user_agent                         precedes ngrpc in the user-agent header
    grpc.default_authority                          the :authority header, if it is not the target
    grpc.ssl_target_name_override                   the name that a client expects in the certificate, if it
                                                    is not the target
    ngrpc.address_rotation               0          index of the address that a client tries first, in sorted
                                                    order and wrapping around; 0: in the resolver's order
    ngrpc.first_dial_races               1          0: a client's first dial tries the next address only after
                                                    a failure, however long that takes
    ngrpc.early_method                   none       the path of an idempotent unary method, whose calls a
                                                    client sends without waiting for the HTTP/2 handshake
"""

from collections.abc import Iterable
from dataclasses import dataclass, fields
from typing import Any, Final

from ngrpc.sockets.listener import descriptors_max

MIB: Final = 1024 * 1024
NO_LIMIT: Final = 2**32
"""A value above any possible message size or connection count."""

_SPARE_DESCRIPTORS_MAX: Final = 1024

_MESSAGE_SLACK_BYTES: Final = 64 * 1024
"""Headroom for the headers of a call, in addition to its message."""

_ARGUMENTS: Final = {
    "grpc.max_receive_message_length": "message_bytes_max",
    "grpc.max_concurrent_streams": "streams_max",
    "grpc.max_metadata_size": "header_bytes_max",
    "grpc.keepalive_time_ms": "keepalive_s",
    "grpc.keepalive_timeout_ms": "keepalive_timeout_s",
    "grpc.keepalive_permit_without_calls": "pings_idle",
    "grpc.server_handshake_timeout_ms": "handshake_timeout_s",
    "grpc.max_connection_idle_ms": "idle_timeout_s",
    "grpc.so_reuseport": "reuses_port",
    "grpc.primary_user_agent": "user_agent",
    "grpc.default_authority": "authority",
    "grpc.ssl_target_name_override": "tls_name",
    "ngrpc.address_rotation": "address_rotation",
    "ngrpc.first_dial_races": "first_dial_races",
    "ngrpc.early_method": "early_method",
    "ngrpc.max_connections": "connections_max",
    "ngrpc.spare_descriptors": "spare_descriptors",
    "ngrpc.stalled_write_ms": "stalled_write_s",
    "ngrpc.max_connection_bytes": "connection_bytes_max",
    "ngrpc.max_server_bytes": "server_bytes_max",
    "ngrpc.stream_window_bytes": "window_bytes",
    "ngrpc.max_flush_bytes": "flush_bytes_max",
}


@dataclass(slots=True)
class Settings:
    """Server and channel settings. Times are in seconds, and sizes in bytes."""

    message_bytes_max: int = 4 * MIB
    """Maximum size of a received message. -1: as large as gRPC allows."""
    streams_max: int = 1024
    """Maximum concurrent calls per connection."""
    header_bytes_max: int = 16 * 1024
    keepalive_s: float = 7200.0
    """Send a ping when nothing was received for this long."""
    keepalive_timeout_s: float = 20.0
    """Close a connection that does not answer a ping within this time."""
    pings_idle: bool = False
    """Send pings even while there are no calls."""
    handshake_timeout_s: float = 20.0
    """How long a new connection may take for the HTTP/2 handshake."""
    idle_timeout_s: float = 0.0
    """Close connections that had no call for this long. 0: never."""
    reuses_port: bool = False
    """Let other processes listen on the same port and share its connections."""
    user_agent: str = ""
    authority: str = ""
    tls_name: str = ""
    """The name in the server's certificate, if it differs from the dialled host."""
    address_rotation: int = 0
    """The index of the first address to try, which spreads channels over the addresses of a host name."""
    first_dial_races: bool = True
    early_method: str = ""
    """An idempotent method that is sent before the handshake completes, and resent if that dial loses."""
    connections_max: int = 0
    """0: as many as `spare_descriptors` allows."""
    spare_descriptors: int = 0
    """Descriptors that incoming connections never use, so that they remain free for files and outgoing
    connections. 0: a quarter of the process's limit, up to 1024."""
    stalled_write_s: float = 60.0
    """Close a connection if the peer accepts no pending data for this long."""
    connection_bytes_max: int = 64 * MIB
    """Memory limit for one connection's received and unsent data. Calls that exceed it are refused, as are
    new calls while it is exceeded. One message of the maximum size is always accepted."""

    server_bytes_max: int = 256 * MIB
    """Memory limit for all of a server's connections. Each one may use a quarter of what is still free."""
    window_bytes: int = MIB
    """The flow-control window of a stream: how much it may receive before it is read."""
    flush_bytes_max: int = MIB // 2
    """Maximum bytes to send before yielding to the event loop, which a fast reader could otherwise starve."""

    @property
    def held_bytes_max(self) -> int:
        """Limit for received data in memory."""
        return max(self.connection_bytes_max, self.message_bytes_max + _MESSAGE_SLACK_BYTES)

    @property
    def shared_bytes_max(self) -> int:
        """Limit for the memory of all connections. It leaves room for one message of the maximum size."""
        return max(self.server_bytes_max, 5 * (self.message_bytes_max + _MESSAGE_SLACK_BYTES))

    @classmethod
    def of(cls, options: Iterable[tuple[str, Any]] | None) -> Settings:
        settings = cls()
        types = {field.name: type(getattr(settings, field.name)) for field in fields(cls)}
        for argument, value in options or ():
            name = _ARGUMENTS.get(argument)
            if name is not None:
                scaled = value / 1000 if argument.endswith("_ms") else value
                setattr(settings, name, types[name](scaled))
        if settings.message_bytes_max < 0:
            settings.message_bytes_max = NO_LIMIT
        settings.connections_max = settings.connections_max or NO_LIMIT
        settings.spare_descriptors = settings.spare_descriptors or min(
            descriptors_max() // 4, _SPARE_DESCRIPTORS_MAX
        )
        return settings
