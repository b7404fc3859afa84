"""A gRPC participant that does no work: the counterpart of `bench.idle_participant`.

    python -m bench.grpc_participant

It prints its port, and serves until its standard input is closed.
"""

import asyncio
import sys
from typing import Any

import uvloop

import ngrpc

SERVICE = "bench.Participant"


async def _succeed(request: bytes, context: Any) -> bytes:
    return b""


def _succeed_directly(request: bytes, call: Any) -> bool:
    call.answer(b"")
    return True


async def main() -> None:
    handler = ngrpc.unary_unary_rpc_method_handler(_succeed)
    if ngrpc.WHY_GRPCIO is None:
        handler = handler._replace(direct=_succeed_directly)
    methods = ngrpc.method_handlers_generic_handler(SERVICE, {"Do": handler, "Undo": handler})
    server = ngrpc.server(handlers=[methods], ignored_metadata=lambda name: True)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(None)


if __name__ == "__main__":
    uvloop.run(main())
