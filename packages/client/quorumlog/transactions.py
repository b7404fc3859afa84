# The transactions that an initiator can describe, and their form for the coordinator (DTM's TransBase).
#
# Each object is one transaction, and has its id from the beginning. So sending it again never creates a
# second one.

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

from .values import to_json


def new_gid() -> str:
    # Return a new unique id. Ids sort by time, with millisecond precision.
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(10)}"


def to_payload(value: Any) -> str:
    # Return the body of a call. Without a value it is an empty object, so that every call is a POST.
    return to_json({} if value is None else value, "the payload")


@dataclass(kw_only=True)
class Transaction:
    """The settings that all kinds of transactions share. 0 leaves a setting to the coordinator."""

    KIND: ClassVar[str]

    gid: str = field(default_factory=new_gid)
    tags: Sequence[str] = ()
    """Business keys by which it can be found, such as an order number."""
    timeout_to_fail_s: int = 0
    """When an unfinished transaction is rolled back. For a message: when the coordinator asks you whether
    you committed."""
    request_timeout_s: int = 0
    """The time for each call to a participant."""
    retry_interval_s: int = 0
    """The first pause before a failed call is repeated."""
    branch_headers: Mapping[str, str] = field(default_factory=dict)
    """HTTP headers for each call to a participant."""
    _steps: list[dict[str, str]] = field(default_factory=list, init=False)
    _payloads: list[str] = field(default_factory=list, init=False)

    def to_wire(self) -> dict[str, Any]:
        # Return the JSON object for the coordinator.
        return {
            "gid": self.gid,
            "trans_type": self.KIND,
            "steps": self._steps,
            "payloads": self._payloads,
            "tags": [self.tags] if isinstance(self.tags, str) else list(self.tags),
            "timeout_to_fail": self.timeout_to_fail_s,
            "request_timeout": self.request_timeout_s,
            "retry_interval": self.retry_interval_s,
            "branch_headers": dict(self.branch_headers),
        }


@dataclass(kw_only=True)
class Saga(Transaction):
    """Steps that run in order. If one refuses, it and all earlier steps are compensated, the last one
    first."""

    KIND = "saga"

    retry_limit: int = 0
    """How many failures of a step are retried before everything is rolled back; 0 to retry until there is
    an answer."""
    concurrent: bool = False
    """Whether all steps run at once, except as `after` says."""
    passes_results: bool = False
    """Whether `{"$result": "01/order/id"}` in a payload stands for that part of the first step's answer."""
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
        """Add a call to the URL `action`, which a call to `compensate` undoes. Both get `payload` as JSON.

        `check_back`: a URL that says what became of them, for a service that must not get a call twice. The
        coordinator asks there before it repeats one whose outcome it does not know.

        `after`, for a concurrent saga: the numbers of earlier steps, from 0, that must be done first.
        """
        number = len(self._steps)
        if any("then" in step for step in self._steps):
            raise ValueError("add all steps before the calls that follow them: `then` comes last")
        if after and not self.concurrent:
            raise ValueError("`after` is for a concurrent saga: the steps of any other are done in order")
        if not all(0 <= earlier < number for earlier in after):
            raise ValueError(f"step {number} can wait for earlier steps only, not for {list(after)}")
        self._payloads.append(to_payload(payload))
        step = {"action": action, "compensate": compensate}
        self._steps.append(step | ({"check_back": check_back} if check_back else {}))
        if after:
            self._orders[str(number)] = list(after)
        return self

    def check(self, action: str, *, payload: Any = None) -> Self:
        """Add a step that changes nothing, and may refuse."""
        self._payloads.append(to_payload(payload))
        self._steps.append({"check": action})
        return self

    def then(self, action: str, *, payload: Any = None, instead: str | None = None) -> Self:
        """Add a call that is made when all steps are done, and cannot be undone any more. You need not wait
        for it: it is repeated until it is done.

        `instead`: a URL to call in its place if it refuses, or fails three times; "" to do without it.
        """
        self._payloads.append(to_payload(payload))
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
    """Try, confirm, cancel: all participants reserve something, then all confirm or all cancel."""

    KIND = "tcc"


@dataclass(kw_only=True)
class Xa(Transaction):
    """Two-phase commit: the databases of all participants prepare their parts, then all commit or all roll
    back."""

    KIND = "xa"


@dataclass(kw_only=True)
class Message(Transaction):
    """Calls that are made if, and only if, a transaction in the initiator's own database commits."""

    KIND = "msg"

    check_back: str
    """The URL of the initiator at which the coordinator asks whether that transaction was committed, if
    nobody reports it."""

    def step(self, action: str, *, payload: Any = None) -> Self:
        """Add a call to the URL `action`. It is repeated until it is done: a message is never rolled back."""
        self._payloads.append(to_payload(payload))
        self._steps.append({"action": action})
        return self

    def to_wire(self) -> dict[str, Any]:
        return super().to_wire() | {"query_prepared": self.check_back}
