"""The former import path of the flags of `quorumlog serve`. It needs the server to be installed."""

from quorumlog_server.settings.flags import OPTIONS, REQUEST_BYTES_MAX, ServeConfig, add_options, load

__all__ = ["OPTIONS", "REQUEST_BYTES_MAX", "ServeConfig", "add_options", "load"]
