"""Programs whose state is a list of numbers. A command is `[kind, number]`, and no number is used twice."""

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


class RowList:
    """The list of numbers, with a row for each."""

    def __init__(self, rows: raft.Rows) -> None:
        self._rows = rows

    def append(self, number: int) -> None:
        self._rows[f"{len(self._rows):06}"] = number


def machine(program, *, has_version: bool, has_rows: bool) -> raft.JsonMachine | raft.RowMachine:
    options = {"version": 1} if has_version else {}
    if has_version and program in (upgraded, lenient):
        options = {"version": 2, "command_version": command_version}
    if has_rows:
        return raft.RowMachine(lambda rows, command: program(RowList(rows), command), **options)
    return raft.JsonMachine(program, [], **options)


def numbers_of(machine: raft.JsonMachine | raft.RowMachine) -> list:
    return list(machine.state.values() if isinstance(machine, raft.RowMachine) else machine.state)
