"""`check` applies the log again in a process in which sets have another order, and it is another day."""

import datetime
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raft
from raft.testing import CheckFailed, check
from raft.testing.functions import NotSerializable, deserialize, serialize
from raft.testing.second_process import TEXT_CHARS_MAX, Applied, ReplayUnavailable, describe, repeat

WORDS = [f"word {i}" for i in range(40)]


class Machine:
    """Every command returns what the function returns."""

    def __init__(self, function: Callable[[], object]) -> None:
        self.applied_index = 0
        self.function = function

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        self.applied_index = applied_index
        return [self.function() for _ in commands]

    def flush_wanted(self) -> bool:
        return False

    def flush(self) -> raft.LogIndex:
        return 0

    def close(self) -> None:
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [
        lambda: list(set(WORDS)),
        lambda: datetime.datetime.now().strftime("%d %H"),
        lambda: int(time.time()) // (24 * 60 * 60),
        os.getpid,
    ],
    ids=["order_of_a_set", "local_time", "time", "process"],
)
def test_what_is_the_same_within_one_process(function: Callable[[], object]) -> None:
    first = describe(function())  # only once: the hour may end during this test
    runs = {7: [Applied(1, 1, None, "", "None"), Applied(2, 1, "00", first, "None")]}
    found = repeat(lambda _: Machine(function), None, runs)
    assert found is not None
    assert (found.seed, found.kind, found.index) == (7, "results", 2)
    assert found.first == first != found.second


def apply(words: list[str], word: list[str]) -> None:
    words[:] = {*words, *word}


@pytest.mark.slow
def test_a_state_in_the_order_of_a_set() -> None:
    with pytest.raises(CheckFailed, match=r"state_follows_the_log.*, but .* in another process"):
        check(lambda _: raft.JsonMachine(apply, []), lambda _: WORDS, seeds=[1], steps=900)


@pytest.mark.slow
def test_what_follows_the_log_is_the_same_everywhere() -> None:
    met = check(lambda _: Machine(lambda: {*WORDS}), lambda _: b"x", seeds=[1], steps=500)
    assert met["entries_repeated"] >= met["entries_committed"] > 0


@pytest.mark.slow
def test_a_program_that_begins_its_work_when_it_is_imported(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        """
import raft
from raft.testing import check

def apply(state, command):
    return next(iter({"a", "b", "c", "d", "e", "f", "g", *command}))

print("begins")
check(lambda _: raft.JsonMachine(apply, []), lambda _: ["h"], seeds=[1], steps=900)
"""
    )
    done = subprocess.run(
        [sys.executable, str(program)],
        env={"PYTHONPATH": str(Path(__file__).parents[3]), "PYTHONHASHSEED": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == "begins\n"
    assert "CheckFailed: seed 1: results_follow_the_log" in done.stderr


@pytest.mark.slow
def test_a_machine_that_cannot_be_made_elsewhere() -> None:
    class Local(Machine):
        pass

    with pytest.warns(
        UserWarning, match=r"could not create the same state machine: .*Local is not defined at"
    ):
        check(lambda _: Local(int), lambda _: b"x", seeds=[1], steps=200)
    check(lambda _: Local(int), lambda _: b"x", seeds=[1], steps=200, in_second_process=False)
    ring = Machine(int)
    ring.ring = ring
    with pytest.raises(ReplayUnavailable, match="objects that refer to each other"):
        repeat(lambda _: ring, None, {})


# Names of functions. The same process finds them in the same way as another.


def plus(one: int, other: int = 2, *, third: int = 3) -> int:
    return one + other + third


def again(value: Any) -> Any:
    return deserialize(json.loads(json.dumps(serialize(value))))


def test_functions_are_found_by_name_or_place() -> None:
    for value in (None, 5, Machine, Machine.apply, plus, json, json.dumps, int, os.getpid):
        assert again(value) is value, value
    ten = 10
    one, other = (lambda x: plus(x, ten)), (lambda x, y=ten, *, z=1: x - y - z)  # in one line
    assert again(one) is not one
    assert (again(one)(1), again(other)(1), again(other)(1, z=0)) == (14, -10, -9)


@dataclass
class Point:
    x: int
    tags: set[str]

    def plus(self, other: int) -> int:
        return self.x + other


def test_what_functions_use_goes_with_them() -> None:
    point = Point(3, {"a"})
    values = {"list": [1, (2.5, b"x")], 5: frozenset({"a"}), "point": point}
    assert again(values) == values
    assert again(lambda: values["point"])() == point
    assert again(partial(plus, 1, third=0))(4) == again(point.plus)(2) == 5


def test_what_has_no_name() -> None:
    class Local:
        pass

    for value in (Local, Local(), partial(Local), lambda: Local):
        with pytest.raises(NotSerializable, match="Local is not defined at module level"):
            serialize(value)
    with pytest.raises(NotSerializable, match="uses an object of type generator"):
        serialize(one for one in ())


def test_equal_values_have_the_same_description() -> None:
    assert describe({3, 1, 2}) == describe(frozenset({2, 3, 1})) == "{1, 2, 3}"
    assert describe({"b": {2, 1}, "a": 1}) == describe({"a": 1, "b": {1, 2}})
    assert describe([1, ("a", None)]) == "[1, ('a', None)]" != describe([1, ["a", None]])
    assert describe(Point(1, {"b", "a"})) == "Point{'tags': {'a', 'b'}, 'x': 1}"
    assert describe(ValueError("no", 5)) == "ValueError('no', 5)"
    assert describe(datetime.date(2024, 5, 1)) == "datetime.date(2024, 5, 1)"
    assert describe(object()) == "object"
    assert describe(Machine(int)) == "Machine"
    long = "x" * TEXT_CHARS_MAX
    assert describe(f"{long}1") != describe(f"{long}2")
