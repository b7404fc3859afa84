"""The first phase of a TCC or XA transaction, in which the initiator calls each participant itself.

A participant votes yes by reserving a resource (TCC) or preparing its database transaction (XA). The
coordinator runs the second phase.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from ._protocol import fingerprints, grpc_calls, payload_digests
from ._protocol.answers import UNCLEAR, UNCLEAR_ADVICE
from ._protocol.headers import given_headers
from ._protocol.payloads import Payload, as_bytes, write_payload
from ._protocol.redaction import redact, redact_url, secrets_of
from ._protocol.redeliveries import RESTORED_PARAMETER, TIMES_PARAMETER
from ._protocol.refusals import Refusal
from ._protocol.signing import Keys
from .acks import Ack
from .errors import RollingBack, Unavailable
from .grpc_client import check_direct
from .http import Reply
from .io import run_outside_loop
from .nodes import Nodes, error_message, parse_body
from .transactions import Tcc, Xa, payload_for
from .values import InvalidValue, from_json

TRY_TIMEOUT_S: Final = 8


class PendingBranch(NamedTuple):
    """A branch whose participant has not voted yes."""

    url: str
    text: str = "no answer"
    is_refused: bool = False
    """Whether the participant refused explicitly. Its text is then meant for the customer."""

    @property
    def reason(self) -> str:
        return self.text if self.is_refused else self.detailed_reason

    @property
    def may_be_committed(self) -> bool:
        """Whether the participant may have earlier work under this id. Only its refusal can rule that out."""
        return not self.is_refused or Refusal.parse(self.text).work_may_stand

    @property
    def detailed_reason(self) -> str:
        """The reason prefixed with the participant's URL, since the coordinator did not see the call."""
        return f"{redact_url(self.url)}: {self.text}"


class _Vote(NamedTuple):
    """A participant's response in the first phase, over either HTTP or gRPC."""

    result: str
    """SUCCESS, FAILURE, or anything else if the outcome is unknown."""
    text: str
    """The reason, if the vote is not a success."""
    read: Callable[[Any], Any]
    """Converts the response to a given type. Raises InvalidValue."""


def _encode_payload(url: str, payload: Any) -> Payload:
    """Encode the payload of a first-phase call. Raises ValueError if the URL or payload is unsuitable."""
    content = payload_for(url, payload)
    if grpc_calls.method_of(url):
        check_direct(url)
        if isinstance(content, str):
            raise ValueError("the payload of a gRPC method must be a protobuf message, bytes or None")
    elif isinstance(content, bytes):
        raise ValueError("the payload is a protobuf message, but the URL is not a gRPC method")
    return content


def _read_json(reply: Reply, returns: Any) -> Any:
    return parse_body(reply) if returns is Any else from_json(reply.text or "null", returns)


def _read_message(data: bytes, returns: Any) -> Any:
    if returns in (Any, bytes):
        return data
    from google.protobuf.message import DecodeError

    try:
        return returns.FromString(data)
    except DecodeError:
        raise InvalidValue(f"not a {returns.__name__}") from None


class FirstPhase:
    """Numbers the branches of one transaction, and tracks their votes."""

    def __init__(self, transaction: Tcc | Xa, nodes: Nodes, keys: Keys) -> None:
        self._transaction = transaction
        self._nodes = nodes
        self._keys = keys
        self._headers = given_headers(transaction.branch_headers)
        self._numbers = count(1)
        self._restored_unix_s = 0
        self._has_uncancellable_try = False
        """Whether a try that has no cancel URL has succeeded."""
        self.pending: dict[str, PendingBranch] = {}
        """The branches that have not voted yes, by branch id."""
        self.ack = Ack()
        """The durability of the commit decision, available after the block exits."""

    def _new_branch(self, url: str) -> dict[str, str]:
        """Add a branch whose participant is at `url`, and return its query parameters."""
        branch_id = f"{next(self._numbers):02}"
        self.pending[branch_id] = PendingBranch(url)
        return {"gid": self._transaction.gid, "trans_type": self._transaction.KIND, "branch_id": branch_id}

    def _rollback_error(self, reason: str) -> RollingBack:
        error = RollingBack(self._transaction.gid, reason)
        error.may_be_committed = True  # until the abort is stored, another attempt can commit the block
        return error

    def _note_abort(self, error: BaseException) -> None:
        """Update `may_be_committed` on the error that ended the block, once the abort is stored.

        The first phase commits nothing, and no commit can follow the abort, so any committed work must come
        from an earlier use of the id. The coordinator discovers such work only when it cancels the branches,
        but a participant's explicit refusal can rule it out in advance.
        """
        if not isinstance(error, RollingBack | Unavailable) or error.gid != self._transaction.gid:
            return
        if isinstance(error, Unavailable):
            error.is_rolled_back = True
            error.add_note("The block is rolled back, so a retry needs a new id.")
            has_no_earlier_work = not self._restored_unix_s
        else:
            branches = self.pending.values()
            has_no_earlier_work = bool(branches) and not any(branch.may_be_committed for branch in branches)
        if has_no_earlier_work and not self._has_uncancellable_try:
            error.may_be_committed = False

    async def _request_vote(self, url: str, params: Mapping[str, str], content: Payload, returns: Any) -> Any:
        """Call a participant once, and return its response. Raises RollingBack unless it votes yes."""
        branch_id = params["branch_id"]
        if self._restored_unix_s:
            params = {**params, RESTORED_PARAMETER: str(self._restored_unix_s)}
        timeout_s = self._transaction.request_timeout_s or TRY_TIMEOUT_S
        request = self._vote_over_grpc if grpc_calls.method_of(url) else self._vote_over_http
        vote = await request(url, params, content, timeout_s)
        if vote.result != "SUCCESS":
            secrets = secrets_of(self._headers, (url, params.get("phase2_url", "")))
            refusal = PendingBranch(url, redact(vote.text, secrets), is_refused=vote.result == "FAILURE")
            self.pending[branch_id] = refusal
            raise self._rollback_error(refusal.reason)
        try:
            answer = vote.read(returns)
        except InvalidValue as error:
            refusal = self.pending[branch_id] = PendingBranch(url, f"its response is {error}")
            raise self._rollback_error(refusal.reason) from None
        del self.pending[branch_id]
        return answer

    async def _vote_over_http(
        self, url: str, params: Mapping[str, str], content: Payload, timeout_s: float
    ) -> _Vote:
        assert isinstance(content, str)
        reply = await self._nodes.call(url, params, content, timeout_s, self._keys, self._headers)
        result = reply.verdict
        text = "" if result == "SUCCESS" else error_message(reply) or f"HTTP {reply.status}"
        return _Vote(result, UNCLEAR_ADVICE if result == UNCLEAR else text, partial(_read_json, reply))

    async def _vote_over_grpc(
        self, url: str, params: Mapping[str, str], content: Payload, timeout_s: float
    ) -> _Vote:
        params = {**params, "dtm": urlsplit(self._nodes.api).netloc}  # where DTM's clients register branches
        code, details, message = await self._nodes.grpc_participants.call(
            url, params, as_bytes(content), timeout_s, self._keys, self._headers
        )
        text = grpc_calls.describe(code, details)
        return _Vote(grpc_calls.verdict(code, details), text, partial(_read_message, message))


class Tries(FirstPhase):
    """The try phase of a TCC transaction. `Coordinator.tcc` yields it."""

    def __init__(
        self,
        transaction: Tcc,
        nodes: Nodes,
        keys: Keys,
        register: Callable[[dict[str, Any]], Awaitable[None]],
    ) -> None:
        """Begin the phase. `register` is called before each try, so that the coordinator can cancel it."""
        super().__init__(transaction, nodes, keys)
        self._register = register

    async def call(
        self,
        try_url: str,
        confirm_url: str | None = None,
        cancel_url: str | None = None,
        payload: Any = None,
        *,
        returns: Any = Any,
    ) -> Any:
        """Register a branch, call its participant's try, and return the response: parsed JSON, or else text.

        Args:
            try_url: Reserves the resource. It is called once, without retries.
            confirm_url: Makes the reservation final. Defaults to `try_url`; the `op` query parameter
                distinguishes the calls.
            cancel_url: Releases the reservation. Defaults to `try_url`.
            payload: The body of all three calls. Any JSON value, model or dataclass. The default, None, is
                sent as `{}`. For gRPC methods: a protobuf message or its bytes.
            returns: The type to which the response is converted, such as a dataclass. By default, JSON. For
                gRPC: the class of a protobuf message, and by default bytes.

        Raises:
            RollingBack: The participant refused, failed or timed out, or its response does not match
                `returns`. All branches will be cancelled.
            TransactionError: The branch could not be registered with the coordinator.
        """
        content = _encode_payload(try_url, payload)
        branch = self._new_branch(try_url)
        urls = {
            "confirm": try_url if confirm_url is None else confirm_url,
            "cancel": try_url if cancel_url is None else cancel_url,
        }
        await self._register(branch | {"data": write_payload(content)} | urls)
        digest, times = payload_digests.branch_digests(self._transaction.gid, content)
        params = branch | {"op": "try", payload_digests.PARAMETER: digest}
        if times:
            params[TIMES_PARAMETER] = times
        if fingerprint_hash := self._transaction._fingerprint_hash():
            params[fingerprints.PARAMETER] = fingerprint_hash
        response = await self._request_vote(try_url, params, content, returns)
        self._has_uncancellable_try |= not urls["cancel"]
        return response


class Branches(FirstPhase):
    """The prepare phase of an XA transaction. `Coordinator.xa` yields it.

    Each participant registers its own branch with the coordinator, as in DTM.
    """

    async def call(self, url: str, payload: Any = None, *, decision_url: str = "", returns: Any = Any) -> Any:
        """Ask a participant to prepare its branch, and return the response: parsed JSON, or else text.

        Args:
            url: Does the work and prepares it. It is called once, without retries.
            payload: The body of the call. Any JSON value, model or dataclass. The default, None, is sent as
                `{}`. For a gRPC method: a protobuf message or its bytes.
            decision_url: Where the coordinator sends the commit or rollback. Defaults to `url`.
            returns: The type to which the response is converted, such as a dataclass. By default, JSON. For
                gRPC: the class of a protobuf message, and by default bytes.

        Raises:
            RollingBack: The participant refused, failed or timed out, or its response does not match
                `returns`. All branches will be rolled back.
        """
        params = {"op": "action", "dtm": self._nodes.api, "phase2_url": decision_url or url}
        content = _encode_payload(url, payload)
        return await self._request_vote(url, self._new_branch(url) | params, content, returns)


class SyncTries:
    """The try phase of a TCC transaction, without asyncio. `SyncCoordinator.tcc` yields it."""

    def __init__(self, tries: Tries) -> None:
        self._tries = tries

    @property
    def ack(self) -> Ack:
        """The durability of the commit decision, available after the block exits."""
        return self._tries.ack

    def call(
        self,
        try_url: str,
        confirm_url: str | None = None,
        cancel_url: str | None = None,
        payload: Any = None,
        *,
        returns: Any = Any,
    ) -> Any:
        """Register a branch, call its participant's try, and return the response: parsed JSON, or else text.

        See `Tries.call` for the arguments and exceptions.
        """
        return run_outside_loop(self._tries.call(try_url, confirm_url, cancel_url, payload, returns=returns))


class SyncBranches:
    """The prepare phase of an XA transaction, without asyncio. `SyncCoordinator.xa` yields it."""

    def __init__(self, branches: Branches) -> None:
        self._branches = branches

    @property
    def ack(self) -> Ack:
        """The durability of the commit decision, available after the block exits."""
        return self._branches.ack

    def call(self, url: str, payload: Any = None, *, decision_url: str = "", returns: Any = Any) -> Any:
        """Ask a participant to prepare its branch, and return the response: parsed JSON, or else text.

        See `Branches.call` for the arguments and exceptions.
        """
        return run_outside_loop(self._branches.call(url, payload, decision_url=decision_url, returns=returns))
