"""The servers that grpc_servers.py measures: python -m bench.grpc_application NAME PORT.

Each imports only its own library, since grpclib's environment lacks the project's dependencies.
"""

import sys
from typing import Any

SERVICE, METHOD = "bench.Bench", "Call"
REQUEST, RESPONSE = bytes(256), bytes(16)


async def serve_like_grpcio(grpc: Any, aio: Any, port: int) -> None:
    async def call(request: bytes, context: Any) -> bytes:
        return RESPONSE

    server = aio.server(options=[("grpc.max_concurrent_streams", 1024)])
    methods = {METHOD: grpc.unary_unary_rpc_method_handler(call)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, methods),))
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    await server.wait_for_termination()


async def serve_grpclib(port: int) -> None:
    from grpclib.const import Cardinality, Handler
    from grpclib.encoding.base import CodecBase
    from grpclib.server import Server

    class Bytes(CodecBase):  # type: ignore[misc]
        __content_subtype__ = "proto"

        def encode(self, message: bytes, message_type: Any) -> bytes:
            return message

        def decode(self, data: bytes, message_type: Any) -> bytes:
            return data

    class Service:
        async def call(self, stream: Any) -> None:
            await stream.recv_message()
            await stream.send_message(RESPONSE)

        def __mapping__(self) -> dict[str, Any]:
            return {f"/{SERVICE}/{METHOD}": Handler(self.call, Cardinality.UNARY_UNARY, bytes, bytes)}

    server = Server([Service()], codec=Bytes())
    await server.start("127.0.0.1", port)
    await server.wait_closed()


def serve(name: str, port: int) -> None:
    import uvloop

    if name == "ngrpc":
        import ngrpc

        uvloop.run(serve_like_grpcio(ngrpc, ngrpc, port))
    elif name == "grpcio":
        import grpc
        import grpc.aio

        uvloop.run(serve_like_grpcio(grpc, grpc.aio, port))
    else:
        uvloop.run(serve_grpclib(port))


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))
