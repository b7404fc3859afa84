"""quorumlogpb.Sessions: opens sessions, and computes the tags of writes in a session.

kv.py serves the writes themselves, and kvstore.mvcc.sessions deduplicates them.
"""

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
        # A lagging member may not be aware yet that sessions are enabled.
        if call.metadata(PROBE_KEY) or CommandKind.SESSION not in replica.command_kinds:
            await context.read_barrier(call)
        if CommandKind.SESSION not in replica.command_kinds and can_allow(context, CommandKind.SESSION):
            await context.allow(CommandKind.SESSION, call)  # kvstore.tasks.features is about to do so anyway
        is_enabled = CommandKind.SESSION in replica.command_kinds
        birth_index = replica.status().commit_index if is_enabled else 0
        response = SessionsOpenResponse(birth_index=birth_index, floor=context.store.sessions.floor)
        return context.with_header(response, context.store.revision)


def session_tag(context: ApiContext, request: bytes, call: Call | DirectCall) -> bytes:
    """Return the tag of a write in a session. Raises ApiError.

    The tag's fingerprint covers the user, so no other user can get the stored response.
    """
    try:
        metadata = bytes.fromhex(call.metadata(SESSION_KEY) or "")
    except ValueError:
        raise INVALID_SESSION.error() from None
    if len(metadata) != _METADATA_BYTES:
        raise INVALID_SESSION.error()
    replica = context.replica
    # A cluster restored from a backup has a different id and none of the sessions.
    if int.from_bytes(metadata[:8]) != replica.cluster_id or CommandKind.SESSION not in replica.command_kinds:
        raise SESSION_EXPIRED.error()
    if context.store.auth.is_enabled:
        request = b"%r%s" % (context.access.user(call, may_have_expired=True), request)
    return metadata[8:] + blake2b(request, digest_size=8).digest()
