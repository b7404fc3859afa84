"""Places the same order with each transaction pattern, injects the same fault, and compares the outcomes.

Every outcome comes from an actual run. XA, TCC, sagas and messages run on quorumlog's own coordinator
(`shop`), and textbook two-phase and three-phase commit run in a model (`commit_protocols`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, Literal, NamedTuple

from coordinator.transaction import TWO_PHASE, Branch, Options, Result, Status, Transaction
from quorumlog.testing.virtual_loop import run_virtually
from quorumlog_cli.demo import commit_protocols
from quorumlog_cli.demo.commit_protocols import Fault, Protocol, State
from quorumlog_cli.demo.shop import SERVICES, Outage, Part, Progress, Shop

FAULT_DURATION_S: Final = 10.0
"""The fault's duration, long enough for another node to take over and for all timeouts to expire."""

FAULT_FREE_DURATION_S: Final = 1.0
"""The time in which a transaction finishes if there is no fault."""
RECOVERY_S_MAX: Final = 3600.0

FAULT_TARGETS: Final = ("coordinator", *SERVICES)
STEPS: Final = {
    1: "order has done its part",
    2: "order and stock have done their parts",
    3: "all three have done their parts",
    4: "all three have agreed, but only order has been told",
}
"""The points at which a fault can start, keyed by the number of service operations so far. Sagas and messages
finish after three, because the services need not be notified of a decision."""

Parts = tuple[Part, ...]
"""The states of order, stock and payment."""

Verdict = Literal["torn", "locked", "half done", "reserved", "undone", "done"]
"""The outcomes, worst first. "torn" means that some services committed the order and others never will."""


class Outcome(NamedTuple):
    """The states of the services at three points of a transaction that suffers a fault."""

    at_fault: Parts
    during: Parts
    end: Parts
    """The states after the repair, once the transaction has finished."""

    @property
    def verdict(self) -> Verdict:
        """Return the worst state visible to others, during the fault or permanently."""
        return "torn" if self.afterwards == "torn" else self.meanwhile

    @property
    def afterwards(self) -> Verdict:
        """Return the final state of the order."""
        done = _count_done(self.end)
        return "done" if done == len(self.end) else "torn" if done else "undone"

    @property
    def meanwhile(self) -> Verdict:
        """Return the worst state visible to others while the fault lasts."""
        visible = {part.has for part in self.during if part.trouble != "down"}
        if "locked" in visible:
            return "locked"
        if 0 < _count_done(self.during) < len(self.during):
            return "half done"
        if "reserved" in visible:
            return "reserved"
        return "done" if _count_done(self.during) else "undone"


def _count_done(parts: Parts) -> int:
    return sum(part.has == "done" for part in parts)


class Pattern(NamedTuple):
    name: str
    tagline: str
    is_model: bool
    run: Callable[[Fault], Outcome]


# --- on quorumlog's coordinator -----------------------------------------------------------------------------

_GID: Final = "order-1"


def _transaction(model: str, *branches: Branch, query_prepared: str = "") -> Transaction:
    # After five seconds, the coordinator resolves an undecided transaction. A saga is decided when it begins.
    options = Options(retry_interval_s=1, timeout_to_fail_s=0 if model == "saga" else 5)
    return Transaction(
        _GID, model, Status.PREPARED, 0, 0, options, [*branches], query_prepared=query_prepared
    )


def _branches(*ops: str) -> dict[str, Branch]:
    """Return a branch with these operations for each service."""
    return {
        name: Branch(f"{number:02d}", dict.fromkeys(ops, f"http://{name}"), "{}")
        for number, name in enumerate(SERVICES, 1)
    }


async def _begin_saga(shop: Shop) -> None:
    await shop.coordinator.submit(_transaction("saga", *_branches("compensate", "action").values()))


async def _begin_two_phase(model: str, first_phase: str, shop: Shop) -> None:
    """Mimic the client library: submit if the first phase succeeds at every service, or else abort."""
    await shop.coordinator.prepare(_transaction(model))
    forward, back = TWO_PHASE[model]
    for name, branch in _branches(back, forward).items():
        await shop.coordinator.register(_GID, model, branch)
        if await shop.ask(name, _GID, model, branch.branch_id, first_phase) is not Result.DONE:
            await shop.coordinator.abort(_GID, model, f"{name} does not answer")
            return
    await shop.coordinator.submit(_transaction(model))


async def _begin_message(shop: Shop) -> None:
    """Commit in the order service, and send a message to the other services."""
    _, *others = _branches("action").values()
    await shop.coordinator.prepare(_transaction("msg", *others, query_prepared="http://order"))
    shop.execute("order", _GID, "msg", "00", "msg")
    if shop.unreachable != "order":  # otherwise the coordinator checks back later
        await shop.coordinator.submit(_transaction("msg", *others, query_prepared="http://order"))


def _run(begin: Callable[[Shop], Awaitable[None]], fault: Fault) -> Outcome:
    async def run() -> Outcome:
        async with Shop(fault) as shop:
            await begin(shop)
            await shop.coordinator.wait(_GID, FAULT_FREE_DURATION_S)
            shop.begin_fault()
            await asyncio.sleep(FAULT_DURATION_S)
            during = shop.snapshot()
            await shop.repair()
            end = await shop.coordinator.wait(_GID, RECOVERY_S_MAX)
            assert end.status.is_final, end
            return Outcome(shop.at_fault, during, shop.snapshot())

    with _without_coordinator_warnings():
        return run_virtually(run())


@contextmanager
def _without_coordinator_warnings() -> Iterator[None]:
    """Suppress the simulated nodes' warnings about the injected faults. Errors are still logged."""
    logger = logging.getLogger("coordinator")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


# --- in the model -------------------------------------------------------------------------------------------

_PROGRESS: Final[dict[State, Progress]] = {
    "working": "nothing",
    "ready": "locked",
    "pre-commit": "locked",
    "commit": "done",
    "abort": "undone",
}


def _run_model(protocol: Protocol, fault: Fault) -> Outcome:
    # Between the third and the fourth operation, the model's coordinator receives three answers.
    after = fault.after if fault.after <= len(SERVICES) else fault.after + len(SERVICES)
    node = "C" if fault.node == "coordinator" else fault.node
    run = commit_protocols.play(protocol, Fault(fault.kind, node, after), SERVICES)
    outage: Outage = "down" if fault.kind == "crash" else "cut off"

    def parts(states: tuple[State, ...], unreachable: str) -> Parts:
        return tuple(
            Part(_PROGRESS[state], outage if name == unreachable else "")
            for name, state in zip(SERVICES, states, strict=True)
        )

    return Outcome(parts(run.at_fault, node), parts(run.during, node), parts(run.end, ""))


PATTERNS: Final = (
    Pattern("Two-phase commit", "prepare, commit", True, partial(_run_model, commit_protocols.TWO_PHASE)),
    Pattern("Three-phase commit", "one more round", True, partial(_run_model, commit_protocols.THREE_PHASE)),
    Pattern("XA", "two-phase commit", False, partial(_run, partial(_begin_two_phase, "xa", "prepare"))),
    Pattern("TCC", "try, confirm", False, partial(_run, partial(_begin_two_phase, "tcc", "try"))),
    Pattern("Saga", "one after the other", False, partial(_run, _begin_saga)),
    Pattern("Message", "order first", False, partial(_run, _begin_message)),
)
