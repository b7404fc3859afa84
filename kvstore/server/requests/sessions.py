"""quorumlogpb.Sessions: opening sessions, and the tag of a write in one.

The writes themselves are served by kv.py, and kvstore.mvcc.sessions makes them happen once.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from kvstore.commands import CommandKind
from kvstore.errors import INVALID_SESSION, SESSION_EXPIRED
from kvstore.pb.session_pb2 import SessionsOpenRequest, SessionsOpenResponse
from kvstore.server.requests.calls import PROBE_KEY, SESSION_KEY, Call, DirectCall, Method
from kvstore.server.requests.command_kinds import can_allow
from kvstore.server.requests.context import ApiContext

PATH: Final = "/quorumlogpb.Sessions/"

_METADATA_BYTES: Final = 32


class SessionService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def methods(self) -> list[Method]:
        return [Method(PATH + "Open", SessionsOpenRequest, self.open)]

    async def open(self, request: SessionsOpenRequest, call: Call) -> SessionsOpenResponse:
        context, replica = self._context, self._context.replica
        context.admit(call)
        # A member that is behind may not know yet that sessions are enabled.
        if call.metadata(PROBE_KEY) or CommandKind.SESSION not in replica.command_kinds:
            await context.read_barrier(call)
        if CommandKind.SESSION not in replica.command_kinds and can_allow(context, CommandKind.SESSION):
            await context.allow(CommandKind.SESSION, call)  # kvstore.tasks.features is about to do so anyway
        is_enabled = CommandKind.SESSION in replica.command_kinds
        birth_index = replica.status().commit_index if is_enabled else 0
        response = SessionsOpenResponse(birth_index=birth_index, floor=context.store.sessions.floor)
        return context.with_header(response, context.store.revision)


def tag_of(context: ApiContext, request: bytes, call: Call | DirectCall) -> bytes:
    """Return the tag of a write in a session. Raises ApiError.

    Its fingerprint covers the user, so nobody else gets the stored response.
    """
    try:
        named = bytes.fromhex(call.metadata(SESSION_KEY) or "")
    except ValueError:
        raise INVALID_SESSION.error() from None
    if len(named) != _METADATA_BYTES:
        raise INVALID_SESSION.error()
    replica = context.replica
    # A cluster that was restored from a backup has another id, and knows none of the sessions.
    if int.from_bytes(named[:8]) != replica.cluster_id or CommandKind.SESSION not in replica.command_kinds:
        raise SESSION_EXPIRED.error()
    if context.store.auth.is_enabled:
        request = b"%r%s" % (context.access.user(call, may_have_expired=True), request)
    return named[8:] + blake2b(request, digest_size=8).digest()
