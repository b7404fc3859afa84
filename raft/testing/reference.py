"""The reference state machine, which applies the committed log entry by entry outside the cluster."""

import copy
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from raft.core.types import LogIndex, Term
from raft.replicas.machine import ReadyMadeMachine
from raft.runtime.state_machine import Command, StateMachine, use_directory
from raft.testing.checkers.invariants import Violation

type Factory = Callable[[Path], StateMachine]
type Digest = Callable[[Any], object]


def make_machine(factory: Factory, directory: Path) -> StateMachine:
    machine = factory(directory)
    use_directory(machine, str(directory))
    return machine


def apply_entry(
    machine: StateMachine, index: LogIndex, term: Term, command: bytes | None
) -> Sequence[object]:
    """Apply one log entry, which may have no command. Return the results, at most one."""
    commands = [Command(index, term, command)] if command is not None else []
    results = _apply(machine, commands, index)
    check_apply_contract(machine, "the reference", index, len(commands), results)
    return results


def _apply(machine: StateMachine, commands: Sequence[Command], index: LogIndex) -> Sequence[object]:
    sliced = getattr(machine, "apply_sliced", None)
    if sliced is None:
        return machine.apply(commands, index)
    work = sliced(commands, index)
    while True:
        try:
            next(work)
        except StopIteration as done:
            results: Sequence[object] = done.value
            return results


def check_apply_contract(
    machine: StateMachine, owner: str, index: LogIndex, count: int, results: Sequence[object]
) -> None:
    """Check the parts of the `apply` contract that do not depend on the commands."""
    if len(results) != count:
        raise Violation(
            "one_result_a_command", f"{owner} returned {len(results)} results for {count} commands"
        )
    if machine.applied_index != index:
        raise Violation(
            "applied_index_is_told", f"{owner} applied entry {index} but reports {machine.applied_index}"
        )


def state_of(machine: StateMachine, digest: Digest | None) -> object:
    """Return the digest of the machine's state, or None if there is no digest."""
    if digest is not None:
        return digest(machine)
    return machine.digest() if isinstance(machine, ReadyMadeMachine) else None


def deep_copy(value: object) -> object:
    """Return a deep copy of `value`, which may alias state that the next command changes."""
    if isinstance(value, BaseException):
        return value  # some exceptions cannot be copied, and they are never part of a state
    try:
        return copy.deepcopy(value)
    except TypeError as error:
        name = type(value).__name__
        raise TypeError(f"a digest or result of type {name} cannot be copied: {error}") from error


def is_same(first: object, second: object) -> bool:
    """Return whether two results are equal. Exceptions are compared by their type and arguments."""
    if isinstance(first, BaseException) and isinstance(second, BaseException):
        return type(first) is type(second) and first.args == second.args
    return first == second
