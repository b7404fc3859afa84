"""Programs whose state is a list of numbers. A command is `[kind, number]`, and no number is used twice."""

from __future__ import annotations

import raft

KINDS = ("add", "add", "add", "check", "new")


def correct(numbers: list, command: list) -> None:
    kind, number = command
    if kind == "new" or (kind == "check" and number % 2):
        raise raft.Refused("not allowed")
    numbers.append(number)


def lenient(numbers: list, command: list) -> None:
    """Accepts everything, so it can replay whatever any of the programs has accepted."""
    numbers.append(command[1])


def crashing(numbers: list, command: list) -> None:
    correct(numbers, command)
    if command[1] % 5 == 0:
        raise KeyError("a bug")


def upgraded(numbers: list, command: list) -> None:
    correct(numbers, ["add", command[1]] if command[0] == "new" else command)


def forgetful(numbers: list, command: list) -> None:
    """Has the right outcomes without their effects, so only a digest shows the bug."""
    correct([], command)


def idle(numbers: list, command: list) -> None:
    """For a learner that only follows the log."""


def command_version(command: list) -> int:
    return 2 if command[0] == "new" else 1


def machine(program, *, has_version: bool) -> raft.JsonMachine:
    if not has_version:
        return raft.JsonMachine(program, [])
    if program in (upgraded, lenient):
        return raft.JsonMachine(program, [], version=2, command_version=command_version)
    return raft.JsonMachine(program, [], version=1)
