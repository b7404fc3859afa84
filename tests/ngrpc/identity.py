"""A service that returns the name in its client's certificate."""

import ngrpc


async def name_of_client(request: bytes, context: ngrpc.ServerContext) -> bytes:
    return b",".join(context.auth_context().get("x509_common_name", []))


class Who(ngrpc.GenericRpcHandler):
    def service(self, details: object) -> object:
        return ngrpc.unary_unary_rpc_method_handler(name_of_client)
