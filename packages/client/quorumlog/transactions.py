"""The kinds of transaction that an initiator can describe, and their wire format (DTM's TransBase).

Each object is one transaction and gets its id on creation, so resending it is idempotent.
"""

import json
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

from ._protocol import fingerprints
from ._protocol.grpc_calls import method_of
from ._protocol.payload_digests import Digests, calls_of_steps, digests_of
from ._protocol.payloads import Payload, write_payload
from .values import to_json


def new_gid() -> str:
    """Return a new global transaction id. Ids sort by time, with millisecond precision."""
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(10)}"


def to_payload(value: Any) -> str:
    """Return the JSON body of a call. None becomes `{}`, since a call without a body would be a GET."""
    return to_json({} if value is None else value, "the payload")


def payload_for(url: str, value: Any) -> Payload:
    """Return the payload of a call: JSON, or a serialized protobuf message. gRPC also takes bytes and None.

    A `Struct` is a JSON object too, so it is serialized only for a gRPC method.
    """
    # Checking for `SerializeToString` is not enough: betterproto's dataclasses have it but are sent as JSON.
    protobuf = sys.modules.get("google.protobuf.message")
    if protobuf is not None and isinstance(value, protobuf.Message):
        if isinstance(value, Mapping) and not method_of(url):
            return to_payload(_from_struct(value))
        serialized: bytes = value.SerializeToString(deterministic=True)  # a retry must have the same bytes
        return serialized
    if method_of(url) and (value is None or isinstance(value, bytes)):
        return value or b""
    return to_payload(value)


def _from_struct(value: Any) -> Any:
    """Convert a `Struct` to plain values. Sort its keys, since their order differs between processes."""
    if isinstance(value, Mapping):
        return {key: _from_struct(value[key]) for key in sorted(value)}
    if isinstance(value, Sequence) and not isinstance(value, str):
        return [_from_struct(item) for item in value]
    return value


@dataclass(kw_only=True)
class Transaction:
    """The options that all kinds of transaction share. Each subclass documents them."""

    KIND: ClassVar[str]

    gid: str = field(default_factory=new_gid)
    tags: Sequence[str] = ()
    timeout_to_fail_s: int = 0
    request_timeout_s: int = 0
    retry_interval_s: int = 0
    branch_headers: Mapping[str, str] = field(default_factory=dict, repr=False)  # they may be credentials
    fingerprint: str | None = field(default=None, repr=False)
    _steps: list[dict[str, str]] = field(default_factory=list, init=False, repr=False)  # URLs may be secret
    _payloads: list[Payload] = field(default_factory=list, init=False)

    def __post_init__(self) -> None:
        self._fingerprint_hash()  # validates the fingerprint

    def _fingerprint_hash(self) -> str:
        return fingerprints.hash_fingerprint(self.gid, self.fingerprint)

    def to_wire(self) -> dict[str, Any]:
        """Return the JSON object that describes this transaction to the coordinator."""
        return {
            "gid": self.gid,
            "trans_type": self.KIND,
            "steps": self._steps,
            "payloads": [*map(write_payload, self._payloads)],
            "tags": [self.tags] if isinstance(self.tags, str) else list(self.tags),
            "timeout_to_fail": self.timeout_to_fail_s,
            "request_timeout": self.request_timeout_s,
            "retry_interval": self.retry_interval_s,
            "branch_headers": dict(self.branch_headers),
            **({fingerprints.FIELD: hashed} if (hashed := self._fingerprint_hash()) else {}),
        }


@dataclass(kw_only=True)
class Saga(Transaction):
    """A sequence of steps, each with an action and a compensation. Pass it to `Coordinator.run`.

    If a participant refuses, that step and all earlier ones are compensated in reverse order.

        saga = Saga(tags=["order-1"])
        saga.step(f"{STOCK}/take", compensate=f"{STOCK}/put_back", payload=3)
        saga.step(f"{WALLET}/pay", compensate=f"{WALLET}/pay_back", payload=6)

    Args:
        gid: The global transaction id: up to 128 printable characters without spaces. Defaults to a new one.
        tags: Business keys to search by, such as an order number. None by default.
        timeout_to_fail_s: Seconds after which the saga is rolled back if its steps have not all succeeded.
            The default, 0, means never.
        request_timeout_s: The timeout of each call to a participant, in seconds. The default, 0, means 3.
        retry_interval_s: The backoff before the coordinator first retries a failed call, in seconds. The
            default, 0, means 10, or `timeout_to_fail_s` if that is less.
        branch_headers: HTTP headers, such as credentials, for every call to a participant. None by default.
        fingerprint: Optional text that identifies the work. If an earlier use of `gid` also had one, an equal
            fingerprint makes this a retry regardless of the payloads, and a different one is rejected.
        retry_limit: How many times a failed action is retried before the saga is rolled back. The default, 0,
            means no limit.
        concurrent: Run the steps concurrently, subject to their `after` constraints. Off by default.
        passes_results: Let payloads refer to earlier responses: `{"$result": "01/order/id"}` stands for
            `order.id` in the response of the first step. Off by default.
    """

    KIND = "saga"

    retry_limit: int = 0
    concurrent: bool = False
    passes_results: bool = False
    _orders: dict[str, list[int]] = field(default_factory=dict, init=False)

    def step(
        self,
        action: str,
        *,
        compensate: str = "",
        payload: Any = None,
        after: Sequence[int] = (),
        check_back: str = "",
    ) -> Self:
        """Add a step, and return the saga.

        Args:
            action: The URL that does the work, or a gRPC method: `HOST:PORT/package.Service/Method`. Status
                409 or ABORTED refuses, and rolls the saga back.
            compensate: The URL that reverses the action. By default there is none, and the action's effect
                survives a rollback.
            payload: The body of both calls. Any JSON value, model or dataclass. The default, None, is sent as
                `{}`. For gRPC: a protobuf message or its bytes, and by default an empty message.
            after: In a concurrent saga, the indexes (from 0) of earlier steps that must succeed first. None
                by default.
            check_back: A URL that reports the outcome of a call, for a service that is not idempotent. The
                coordinator queries it before it retries a call whose outcome is unknown. None by default.

        Raises:
            ValueError: The payload is not JSON, `after` is invalid, or `then` has been called already.
        """
        number = len(self._steps)
        if any("then" in step for step in self._steps):
            raise ValueError("cannot add a step after `then`: add all steps first")
        if after and not self.concurrent:
            raise ValueError("`after` requires a concurrent saga: otherwise, steps run in order")
        if not all(0 <= earlier < number for earlier in after):
            raise ValueError(f"step {number} can only depend on earlier steps, not on {list(after)}")
        self._payloads.append(payload_for(action, payload))
        step = {"action": action, "compensate": compensate}
        self._steps.append(step | ({"check_back": check_back} if check_back else {}))
        if after:
            self._orders[str(number)] = list(after)
        return self

    def check(self, action: str, *, payload: Any = None) -> Self:
        """Add a validation step, which changes nothing and has no compensation but may refuse.

        Args:
            action: The URL to call. Status 409 rolls the saga back.
            payload: The body of the call. Any JSON value, model or dataclass. The default, None, is sent as
                `{}`. For gRPC, as in `step`.

        Returns:
            The saga.

        Raises:
            ValueError: The payload is not JSON.
        """
        self._payloads.append(payload_for(action, payload))
        self._steps.append({"check": action})
        return self

    def then(self, action: str, *, payload: Any = None, instead: str | None = None) -> Self:
        """Add a follow-up call, which runs once all steps have succeeded, and return the saga.

        The saga can no longer be rolled back at that point. The coordinator retries the call until it
        succeeds, so you need not wait for it.

        Args:
            action: The URL to call.
            payload: The body of the call. Any JSON value, model or dataclass. The default, None, is sent as
                `{}`. For gRPC, as in `step`.
            instead: A fallback URL to call if `action` refuses or fails three times, or "" to give up then.
                The default, None, retries `action` forever.

        Raises:
            ValueError: The payload is not JSON.
        """
        self._payloads.append(payload_for(action, payload))
        self._steps.append({"then": action} if instead is None else {"then": action, "instead": instead})
        return self

    def to_wire(self) -> dict[str, Any]:
        custom_data = {
            "concurrent": self.concurrent,
            "orders": self._orders,
            "results": self.passes_results,
        }
        return super().to_wire() | {"retry_limit": self.retry_limit, "custom_data": json.dumps(custom_data)}


@dataclass(kw_only=True)
class Tcc(Transaction):
    """The options of a try-confirm-cancel transaction. Pass it to `Coordinator.tcc`.

    Each participant first reserves a resource (try). Then all reservations are confirmed, or all are
    cancelled.

    Args:
        gid, tags, retry_interval_s, branch_headers, fingerprint: As for `Saga`.
        timeout_to_fail_s: Seconds after which the coordinator rolls back if the initiator has not decided.
            The default, 0, means 35.
        request_timeout_s: The timeout of each call to a participant, in seconds. The default, 0, means 8 in
            the first phase and 3 in the second.
    """

    KIND = "tcc"


@dataclass(kw_only=True)
class Xa(Transaction):
    """The options of an XA transaction (two-phase commit). Pass it to `Coordinator.xa`.

    Each participant's database first prepares its work, and keeps its locks. Then all commit, or all roll
    back.

    Args:
        gid, tags, retry_interval_s, branch_headers, fingerprint: As for `Saga`.
        timeout_to_fail_s: Seconds after which the coordinator rolls back if the initiator has not decided.
            The default, 0, means 35.
        request_timeout_s: The timeout of each call to a participant, in seconds. The default, 0, means 8 in
            the first phase and 3 in the second.
    """

    KIND = "xa"


@dataclass(kw_only=True)
class Message(Transaction):
    """A transactional message. Pass it to `Coordinator.send`.

    Its calls are made if, and only if, a transaction in the sender's own database commits.

    Args:
        check_back: The sender's URL that the coordinator queries to learn whether that transaction committed,
            if the sender does not report it. `flask_check_back` and its siblings create the handler.
        gid, tags, retry_interval_s, branch_headers, fingerprint: As for `Saga`.
        timeout_to_fail_s: Seconds after which the coordinator queries `check_back`. The default, 0, means 35.
        request_timeout_s: The timeout of each call to a participant, in seconds. The default, 0, means 3.
    """

    KIND = "msg"

    check_back: str = field(repr=False)

    def step(self, action: str, *, payload: Any = None) -> Self:
        """Add a call, and return the message. It is retried until it succeeds: a consumer cannot refuse.

        Args:
            action: The URL to call, or `topic://NAME` for all subscribers of a topic.
            payload: The body of the call. Any JSON value, model or dataclass. The default, None, is sent as
                `{}`. For a gRPC method, or a topic with gRPC subscribers: a protobuf message.

        Raises:
            ValueError: The payload is not JSON.
        """
        self._payloads.append(payload_for(action, payload))
        self._steps.append({"action": action})
        return self

    def to_wire(self) -> dict[str, Any]:
        return super().to_wire() | {"query_prepared": self.check_back}

    def _digests(self) -> Digests:
        """Return the digests with which the sender's barrier records its local transaction."""
        return digests_of(self.gid, calls_of_steps((step["action"] for step in self._steps), self._payloads))
