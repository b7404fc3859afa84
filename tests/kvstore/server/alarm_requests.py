"""Raises, lists and disarms alarms."""

from kvstore.server import ApiContext, answer, build_methods
from tests.support.kvstore.replicas import LocalCall


async def ask(context: ApiContext, method: str, request) -> bytes:
    call = LocalCall(request.SerializeToString())
    return await answer(build_methods(context)[f"/etcdserverpb.{method}"], call)
