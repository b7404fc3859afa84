"""Serves one client port: gRPC, the JSON gateway, and the health and metrics endpoints."""

from collections.abc import Mapping
from typing import Any

from kvstore.server.ports.gateway import Gateway
from kvstore.server.ports.grpc_server import RECEIVE_SLACK_BYTES, GrpcServer, GrpcServerSettings
from kvstore.server.ports.http import Handler, StoreHttpServer
from kvstore.server.requests.calls import AnyMethod


class ClientPort(GrpcServer):
    """A gRPC server that also serves HTTP requests. gRPC and JSON calls share one `Gate`."""

    def __init__(
        self,
        methods: Mapping[str, AnyMethod],
        settings: GrpcServerSettings,
        pages: Handler,
        credentials: Any = None,
    ) -> None:
        """Create the servers. `pages` handles the HTTP requests that are not for the gateway."""
        encoded_bytes_max = (settings.max_request_bytes + RECEIVE_SLACK_BYTES) * 4 // 3
        self._http = StoreHttpServer(pages, body_bytes_max=encoded_bytes_max)
        super().__init__(methods, settings, http1=self._http, credentials=credentials)
        self._http.answer = Gateway(methods, self.gate, pages).answer

    async def stop(self, grace_s: float = 1.0) -> None:
        try:
            await super().stop(grace_s)
        finally:
            self._http.disconnect()
