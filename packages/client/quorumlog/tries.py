# The first phase of a TCC or an XA transaction: each participant promises its part, or refuses.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from itertools import count
from typing import Any, Final, NamedTuple

from .answers import verdict
from .errors import RollingBack
from .io import run_alone
from .nodes import Nodes, content_of, message_of
from .transactions import Tcc, Xa, to_payload

TRY_TIMEOUT_S: Final = 8


class Unconfirmed(NamedTuple):
    """A participant that cannot be told to go forward."""

    url: str
    text: str = "no answer"
    is_refused: bool = False
    """Whether the participant said so itself. Then its text is for the customer."""

    @property
    def reason(self) -> str:
        return self.text if self.is_refused else self.for_operators

    @property
    def for_operators(self) -> str:
        # Say who it was, too: the coordinator did not see the call.
        return f"{self.url}: {self.text}"


class FirstPhase:
    """The participants that one transaction has asked."""

    def __init__(self, transaction: Tcc | Xa, nodes: Nodes) -> None:
        self._transaction = transaction
        self._nodes = nodes
        self._numbers = count(1)
        self.open: dict[str, Unconfirmed] = {}
        """The branches that have not promised their part yet."""

    def _new_branch(self, url: str) -> dict[str, str]:
        # Return the parameters of the next branch, whose participant is at `url`.
        branch_id = f"{next(self._numbers):02}"
        self.open[branch_id] = Unconfirmed(url)
        return {"gid": self._transaction.gid, "trans_type": self._transaction.KIND, "branch_id": branch_id}

    async def _ask(self, url: str, params: Mapping[str, str], content: str) -> Any:
        # Return the answer of a participant that promises its part. Raises RollingBack.
        branch_id = params["branch_id"]
        timeout_s = self._transaction.request_timeout_s or TRY_TIMEOUT_S
        reply = await self._nodes.call(url, params, content, timeout_s)
        result = verdict(reply.status, reply.text)
        if result != "SUCCESS":
            text = message_of(reply) or f"HTTP {reply.status}"
            refusal = Unconfirmed(url, text, is_refused=result == "FAILURE")
            self.open[branch_id] = refusal
            raise RollingBack(self._transaction.gid, refusal.reason)
        del self.open[branch_id]
        return content_of(reply)


class Tries(FirstPhase):
    """The tries of a TCC transaction."""

    def __init__(
        self, transaction: Tcc, nodes: Nodes, register: Callable[[dict[str, Any]], Awaitable[None]]
    ) -> None:
        """`register` tells the coordinator about a branch. This happens before the try, which may need a
        cancel."""
        super().__init__(transaction, nodes)
        self._register = register

    async def call(
        self, try_url: str, confirm_url: str | None = None, cancel_url: str | None = None, payload: Any = None
    ) -> Any:
        """Ask a participant to reserve something, and return its answer. All three URLs get `payload`. One
        that is missing is the same as the first.

        Raises RollingBack if the participant refuses or does not answer: then everything will be cancelled.
        """
        content = to_payload(payload)
        branch = self._new_branch(try_url)
        urls = {
            "confirm": try_url if confirm_url is None else confirm_url,
            "cancel": try_url if cancel_url is None else cancel_url,
        }
        await self._register(branch | {"data": content} | urls)
        return await self._ask(try_url, branch | {"op": "try"}, content)


class Branches(FirstPhase):
    """The branches of an XA transaction. Each participant registers its own, as in DTM."""

    async def call(self, url: str, payload: Any = None, *, decision_url: str = "") -> Any:
        """Ask a participant to prepare its part, and return its answer.

        `decision_url`: where the coordinator tells it to commit or to roll back, unless that is `url`.

        Raises RollingBack if the participant refuses or does not answer: then everything will be rolled back.
        """
        params = {"op": "action", "dtm": self._nodes.api, "phase2_url": decision_url or url}
        return await self._ask(url, self._new_branch(url) | params, to_payload(payload))


class SyncTries:
    """The same for programs without an event loop."""

    def __init__(self, tries: Tries) -> None:
        self._tries = tries

    def call(
        self, try_url: str, confirm_url: str | None = None, cancel_url: str | None = None, payload: Any = None
    ) -> Any:
        """See `Tries.call`."""
        return run_alone(self._tries.call(try_url, confirm_url, cancel_url, payload))


class SyncBranches:
    """The same for programs without an event loop."""

    def __init__(self, branches: Branches) -> None:
        self._branches = branches

    def call(self, url: str, payload: Any = None, *, decision_url: str = "") -> Any:
        """See `Branches.call`."""
        return run_alone(self._branches.call(url, payload, decision_url=decision_url))
