"""Whoever has a small state writes `apply`, and JsonMachine does the rest."""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pytest

from raft import Command, JsonMachine, Refused, StateMachineError
from raft.json_machine.replica import REDO_BYTES_MAX, ROLLBACKS_PER_FLUSH_MAX
from raft.runtime.json_commands import COMMAND_DEPTH_MAX, encode_command
from raft.storage.errors import FormatTooNew
from raft.testing import check
from raft.testing.simulator import Result
from tests.support.seeds import run_until_counted


def pay(balances: dict[str, int], command: Any) -> object:
    match command:
        case ["pay", source, target, amount]:
            balances[target] = balances.get(target, 0) + amount
            balances[source] -= amount  # raises KeyError if there is no such account
            return balances[target]
        case ["all"]:
            return balances
    raise ValueError("not a command")


def apply(machine: JsonMachine, *commands: object) -> list[object]:
    index = machine.applied_index
    numbered = [Command(index + i, 1, encode_command(one)) for i, one in enumerate(commands, 1)]
    return list(machine.apply(numbered, index + len(commands)))


def machine_in(path: Path, function: Callable = pay, state: object = None) -> JsonMachine:
    machine = JsonMachine(function, {"a": 10} if state is None else state)
    machine.use_directory(str(path))
    return machine


def draw_command(random: Random) -> list[object]:
    return random.choice([["pay", random.choice("abcd"), random.choice("abcd"), 1], ["all"], ["x"]])


@pytest.mark.slow
def test_it_keeps_the_contract() -> None:
    """Also when nodes crash and get snapshots. The state is compared without a `digest`."""

    def run(seed: int) -> Result:
        counts = check(
            lambda _: JsonMachine(pay, {"a": 10}), draw_command, seeds=[seed], in_second_process=seed == 0
        )
        return Result(seed, counts=counts)

    run_until_counted(run, "restarts_from_flushed_state", "compactions", "snapshots_installed")


def test_a_command_that_raises_changes_nothing(tmp_path: Path) -> None:
    machine = machine_in(tmp_path)
    assert apply(machine, ["pay", "a", "b", 4]) == [4]
    machine.flush()
    results = apply(machine, ["pay", "a", "b", 1], ["pay", "nobody", "b", 1], ["pay", "a", "b", 1])
    assert isinstance(results[1], KeyError)
    assert (results[0], results[2], machine.state) == (5, 6, {"a": 4, "b": 6})


@pytest.mark.parametrize("kind", [MemoryError, KeyboardInterrupt])
def test_a_state_in_the_middle_of_a_command_is_not_written(tmp_path: Path, kind: type[BaseException]) -> None:
    """A flush may be waiting at this moment. The next start would apply the first command twice."""

    def count(state: dict, command: object) -> None:
        state["a"] += 1
        if command == ["stop"]:
            raise kind

    machine = machine_in(tmp_path, count)
    with pytest.raises(kind):
        apply(machine, ["go on"], ["stop"])
    with pytest.raises(StateMachineError, match="interrupted"):
        machine.flush()
    assert machine_in(tmp_path).state == {"a": 10}


def test_undoing_again_and_again_is_cheap(tmp_path: Path) -> None:
    """Whoever sends wrong commands must not make all members apply thousands of old ones each time."""
    calls = 0

    def count(state: dict[str, int], command: list[str]) -> None:
        nonlocal calls
        calls += 1
        state[command[0]] = 1
        if command == ["wrong"]:
            raise ValueError

    machine = machine_in(tmp_path, count)
    apply(machine, *[["x"]] * 500)
    apply(machine, *[["wrong"], ["x"]] * 10)
    assert calls < 500 + 20 + 500 + 20
    assert "wrong" not in machine.state
    machine.flush()
    assert machine_in(tmp_path).applied_index == 520


def test_a_restart_finds_the_last_flush(tmp_path: Path) -> None:
    machine = machine_in(tmp_path)
    apply(machine, ["pay", "a", "b", 4])
    assert machine.flush() == 1
    apply(machine, ["pay", "a", "b", 1])
    again = machine_in(tmp_path)
    assert (again.applied_index, again.state) == (1, {"a": 6, "b": 4})
    assert again.digest() != machine.digest()
    apply(again, ["pay", "a", "b", 1])
    assert again.digest() == machine.digest()


def test_a_damaged_file_counts_as_none(tmp_path: Path) -> None:
    """Then the log is replayed from its beginning, or another member sends its state."""
    machine = machine_in(tmp_path)
    apply(machine, ["pay", "a", "b", 4])
    machine.flush()
    file = tmp_path / "state.json"
    whole = file.read_bytes()
    for damaged in (whole[:-1], whole.replace(b"6", b"7"), b"", b"[]\n", b'{"format": 1}\n{}'):
        file.write_bytes(damaged)
        again = machine_in(tmp_path)
        assert (again.applied_index, again.state) == (0, {"a": 10}), damaged
    file.write_bytes(whole.replace(b'"format": 1', b'"format": 4'))
    with pytest.raises(FormatTooNew):
        machine_in(tmp_path)


def test_a_result_is_a_copy(tmp_path: Path) -> None:
    machine = machine_in(tmp_path)
    [result] = apply(machine, ["all"])
    result.clear()
    assert machine.state == {"a": 10}
    views = machine_in(tmp_path, lambda state, _: state.keys())
    assert "was applied, but its result, a dict_keys, cannot be copied" in str(apply(views, ["x"])[0])


def test_a_result_that_is_too_deep_to_be_copied_does_not_end_the_node(tmp_path: Path) -> None:
    """The other members copy nothing, and would go on without it."""

    state: list = []
    for _ in range(600):
        state = [state]
    [result] = apply(machine_in(tmp_path, lambda state, _: state, state), [])
    assert "cannot be copied" in str(result)


def test_the_order_of_keys_survives(tmp_path: Path) -> None:
    machine = machine_in(tmp_path, lambda state, name: state.update({name[0]: 1}), {})
    apply(machine, ["z"], ["b"], ["a"])
    machine.flush()
    assert list(machine_in(tmp_path).state) == ["z", "b", "a"]


@pytest.mark.parametrize(
    "value",
    [
        {7: "a", "7": "b", None: 1, 1.5: 2, True: 3, (1, ("x",)): 4},
        [(1, [2]), {1, 2}, frozenset({(1,)}), b"bytes", ["ref", 0], -(1 << 70)],
        [
            defaultdict(list, a=[1]),
            defaultdict(None),
            Counter("aab"),
            OrderedDict(b=1),
            deque([1], 3),
            deque(),
        ],
        [date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), time(3), timedelta(-1, 2, 3)],
        [Decimal("1.10"), Fraction(1, 3), UUID(int=5)],
    ],
)
def test_standard_types_survive_a_restart(tmp_path: Path, value: object) -> None:
    machine = machine_in(tmp_path, lambda state, _: state.update(x=value))
    apply(machine, ["x"])
    assert machine.flush() == 1
    again = machine_in(tmp_path)
    assert (repr(again.state["x"]), again.digest()) == (repr(value), machine.digest())


def test_shared_references_and_huge_integers_survive() -> None:
    job: dict = {}
    job["self"] = job
    state = JsonMachine(pay, {"queue": [job], "by_id": {"a": job}}).state
    assert state["queue"][0] is state["by_id"]["a"] is state["queue"][0]["self"]
    assert JsonMachine(pay, [10**5000]).state == [10**5000]


@pytest.mark.parametrize("rest", [None, {1: (2, timedelta(3))}, 1 << 70])
def test_the_digest_ignores_shared_references(rest: object) -> None:
    one, two = [1], [2]
    states = ([rest, one, two, last] for last in (one, [1], two))
    shared, copied, other = (JsonMachine(pay, state).digest() for state in states)
    assert shared == copied != other


def test_a_graph_with_many_cycles_has_a_digest() -> None:
    users: list = [[] for _ in range(30)]
    for friends in users:
        friends += users
    before = JsonMachine(pay, users).digest()
    users[-1].reverse()
    assert JsonMachine(pay, users).digest() != before


def test_equal_sets_have_the_same_digest() -> None:
    assert list({0, 8}) != list(other := {8} | {0})
    assert JsonMachine(pay, [{0, 8}]).digest() == JsonMachine(pay, [other]).digest()


@pytest.mark.parametrize("value", [object(), defaultdict(lambda: 1)], ids=["object", "lambda"])
def test_an_unsupported_value_only_postpones_saving(tmp_path: Path, value: object, caplog: Any) -> None:
    machine = machine_in(
        tmp_path, lambda state, command: state.update(x={"bad": value, "good": 1}[command[0]])
    )
    apply(machine, ["bad"], ["rolled back"])
    assert machine.flush() == 0 and not machine.flush_wanted() and "cannot be saved" in caplog.text
    with pytest.raises(StateMachineError, match="cannot be saved"):
        machine.open_snapshot()
    apply(machine, ["good"])
    assert machine.flush() == 3
    with pytest.raises(StateMachineError, match="the state has a"):
        JsonMachine(pay, {"x": value})


def test_endless_recursion_is_a_failure_like_any_other(tmp_path: Path) -> None:
    def recurse(state: dict, command: list) -> None:
        state["a"] += 1
        recurse(state, command)

    machine = machine_in(tmp_path, recurse)
    assert type(apply(machine, [])[0]) is RecursionError and machine.state == {"a": 10}


@pytest.mark.parametrize("is_raised", [True, False])
def test_a_refused_command_changes_nothing(tmp_path: Path, is_raised: bool) -> None:
    def take(stock: dict, items: list) -> object:
        for item in items:
            if item not in stock:
                if is_raised:
                    raise Refused(item)
                return Refused(item)
            stock[item] -= 1
        return None

    machine = machine_in(tmp_path, take)
    _, refusal, _ = apply(machine, ["a"], ["a", "b"], ["a"])
    assert type(refusal) is Refused and machine.state == {"a": 8}


def test_many_refusals_call_for_a_flush(tmp_path: Path) -> None:
    machine = machine_in(tmp_path, lambda *_: Refused())
    apply(machine, *[[]] * ROLLBACKS_PER_FLUSH_MAX)
    assert machine.flush_wanted() and machine.flush() and not machine.flush_wanted()


def test_refusals_do_not_replay_the_same_commands_for_ever(tmp_path: Path) -> None:
    calls = []

    def refuse(_: dict, command: list) -> object:
        calls.append(command)
        return Refused() if command == ["no"] else None

    apply(machine_in(tmp_path, refuse, {"a": "x" * 10_000}), *[["yes"]] * 20, *[["no"]] * 20)
    assert calls.count(["yes"]) <= 3 * 20


@pytest.mark.parametrize(
    "options", [{"version": 0}, {"version": "2"}, {"version": 1 << 16}, {"command_version": len}]
)
def test_an_invalid_version_is_refused(options: dict) -> None:
    with pytest.raises(ValueError, match="version"):
        JsonMachine(pay, {}, **options)


def test_a_state_that_cannot_be_changed_in_place() -> None:
    with pytest.raises(TypeError, match="must be a dict or a list"):
        JsonMachine(lambda total, amount: total + amount, 0)


def test_an_async_apply_is_refused() -> None:
    """It would return a coroutine that nobody awaits, and change nothing."""

    async def apply(state: dict[str, int], command: object) -> None:
        state["n"] = 1

    with pytest.raises(TypeError, match="apply must not be async"):
        JsonMachine(apply, {})


@pytest.mark.slow
def test_flushes_become_rare(tmp_path: Path) -> None:
    machine, flushes = machine_in(tmp_path), 0
    for _ in range(10_000):
        apply(machine, ["pay", "a", "b", 1])
        if machine.flush_wanted():
            machine.flush()
            flushes += 1
    assert 8 < flushes < 16
    assert 10_000 * len(json.dumps(["pay", "a", "b", 1])) < REDO_BYTES_MAX


def test_commands_become_bytes() -> None:
    assert encode_command(b"\0x") == encode_command(bytearray(b"\0x")) == b"\0x"
    assert encode_command({"a": ["é"]}) == b'{"a":["\\u00e9"]}'
    for wrong in ("text", 5, None):
        with pytest.raises(TypeError, match="a command is bytes, a list or a dict"):
            encode_command(wrong)
    deep: list = []
    for _ in range(COMMAND_DEPTH_MAX - 1):
        deep = [deep]
    assert encode_command([[[]] * COMMAND_DEPTH_MAX]) and encode_command(deep)
    assert encode_command(["[" * 1000, '"' + "[" * 1000])
    for more in (1, 5000):
        for _ in range(more):
            deep = [deep]
        with pytest.raises(ValueError, match="nested deeper than 100"):
            encode_command(deep)


def test_no_command_can_end_the_cluster(tmp_path: Path) -> None:
    """A program may propose the bytes that its own clients sent. All members must refuse the same ones, and
    must be able to write whatever gets into the state."""
    machine = machine_in(tmp_path, lambda state, command: state.append(command), [])
    accepted = 0
    for data in (
        *(b"[" * 100_000, b"[" * 101 + b"]" * 101, b'{"a":' * 5000, b'"[[', b"\xff{", b"", b"[1,]"),
        *(b"[1e999, NaN, -Infinity]", b'"\\ud800"', b"[%s]" % (b"9" * 5000), b"[" * 100 + b"]" * 100),
        *(b"\xef\xbb\xbf[]", b'{"a": 1, "a": 2}', b"0", b"null"),
        # In UTF-16, the second byte of this sign is a quote.
        ('{"\u2200": ' + "[" * 100_000 + '""').encode("utf-16-le"),
    ):
        [result] = apply(machine, data)
        assert result is None or isinstance(result, ValueError), data
        accepted += result is None
    assert accepted == 7
    machine.flush()
    assert repr(machine_in(tmp_path, state=[]).state) == repr(machine.state)
