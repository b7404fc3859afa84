"""Serves gRPC methods without generated code."""

from typing import Any

import ngrpc


class Paths(ngrpc.GenericRpcHandler):
    """Finds handlers by path."""

    def __init__(self, handlers: dict[str, Any]) -> None:
        self._handlers = handlers

    def service(self, handler_call_details: Any) -> Any:
        return self._handlers.get(handler_call_details.method)
