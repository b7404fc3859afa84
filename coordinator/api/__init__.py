"""The coordinator's APIs: DTM's over HTTP and gRPC, and our own over HTTP."""

from coordinator.api.app import Settings, build_server
from coordinator.api.token_file import read_tokens

__all__ = ["Settings", "build_server", "read_tokens"]
