"""Random transactions that move money between banks. The sum of all accounts stays the same."""

import json
from random import Random
from typing import Any, NamedTuple

from quorumlog import Message, Saga, Tcc
from tests.coordinator.bank.ledger import ACCOUNTS, START, Move

FINAL = "/final"
"""The path of an action that has no compensation."""


class Step(NamedTuple):
    url: str
    moves: list[Move]


def transfer(random: Random, banks: list[str], *, parts: int = 2) -> tuple[Step, list[Step]]:
    """Return the payer and the receivers. Sometimes the payer does not have enough money.

    The payer pays in up to two parts, and may refuse after the first.
    """
    sums = [random.randint(1, 30) for _ in range(random.randint(1, 3))]
    if random.random() < 0.2:
        sums[0] += 100 * START
    gets = [Step(random.choice(banks), [(random.randrange(ACCOUNTS), amount)]) for amount in sums]
    first = random.randint(1, min(sum(sums), 30)) if parts == 2 else 0
    pays = [(random.randrange(ACCOUNTS), -part) for part in (first, sum(sums) - first) if part]
    return Step(random.choice(banks), pays), gets


def saga(random: Random, gid: str, banks: list[str], *, may_leave_work: bool = False) -> Saga:
    """Return a saga. The payer may be at any position, and several steps may run at the same time. Or the
    receivers get the money only when it is paid for certain.

    With `may_leave_work`, some sagas begin with a check, and some steps of one move have no compensation.
    """
    payer, steps = transfer(random, banks)
    followers = []
    if random.random() < 0.3:
        steps, followers = [], steps
    steps.insert(random.randint(0, len(steps)), payer)
    result = Saga(
        gid=gid,
        tags=[f"steps-{len(steps)}"],
        request_timeout_s=random.choice((0, 1, 3)),
        retry_interval_s=random.randint(1, 5),
        timeout_to_fail_s=random.choice((0, 0, 0, 5, 20)),
        retry_limit=random.choice((0, 0, 1, 3)),
        concurrent=random.random() < 0.5,
    )
    if may_leave_work and random.random() < 0.3:
        result.check(random.choice(banks), payload=[])
    for number, step in enumerate(steps):
        earlier = [random.randrange(number)] if number and result.concurrent and random.random() < 0.3 else ()
        if may_leave_work and len(step.moves) == 1 and random.random() < 0.2:
            result.step(step.url + FINAL, payload=step.moves, after=earlier)
        else:
            result.step(step.url, compensate=step.url, payload=step.moves, after=earlier)
    for step in followers:
        result.then(step.url, payload=step.moves)
    return result


def tcc(random: Random, gid: str, banks: list[str]) -> tuple[Tcc, list[Step]]:
    """Return a TCC transaction and its tries."""
    payer, steps = transfer(random, banks)
    steps.insert(random.randint(0, len(steps)), payer)
    timeout_s = random.choice((3, 10, 30))
    return Tcc(gid=gid, timeout_to_fail_s=timeout_s, request_timeout_s=2, retry_interval_s=1), steps


def message(random: Random, gid: str, banks: list[str]) -> tuple[Message, Step]:
    """Return a message and its local transaction."""
    payer, steps = transfer(random, banks, parts=1)
    timeout_s = random.choice((3, 10, 30))
    result = Message(gid=gid, check_back=payer.url, timeout_to_fail_s=timeout_s, retry_interval_s=1)
    for step in steps:
        result.step(step.url, payload=step.moves)
    return result, payer


def moves(wire: dict[str, Any]) -> dict[str, int]:
    """Return the number of moves in each step of a saga or a message, by branch. `wire` is the request as
    sent."""
    return {f"{number:02}": len(json.loads(payload)) for number, payload in enumerate(wire["payloads"], 1)}
