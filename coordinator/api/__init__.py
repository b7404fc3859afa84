"""The coordinator over HTTP, and DTM's part of that over gRPC too."""

from coordinator.api.app import Settings, build_server
from coordinator.api.token_file import read_tokens

__all__ = ["Settings", "build_server", "read_tokens"]
