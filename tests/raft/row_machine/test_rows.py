"""Rows behave like a dict that is copied before each command, or refuse the command."""

import copy
import random
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum

import pytest

import raft
from raft.row_machine.encoding import decode_row, encode_row
from raft.row_machine.rows import ROW_BYTES_MAX
from tests.raft.row_machine.machines import flush, ledger, opened, run

KEYS = ["", "a", "a/1", "a/2", "a\0", "b", "b/é", "b/\uffff", "b/😀", "1"]
VALUES = [
    *(None, True, 1, 1.0, -0.0, 1e16, float("inf"), 1 << 70, -(1 << 63), "", "#", " ", "é\0", "\ud800"),
    *([], {}, [1, [2.5]], {"b": 1, "a": [None]}, {1: "one"}, (1, [2]), {3}, b"\xff", Decimal("1.50")),
    *(Counter("aab"), OrderedDict(a=[]), defaultdict(list), deque([1], 2), datetime(2027, 1, 9, tzinfo=UTC)),
    [[0]] * 2,
]


class SortedDict(dict):
    """The oracle: a dict, with the documented order."""

    def __iter__(self):
        return iter(sorted(self.keys()))

    def scan(self, prefix):
        return ((key, self[key]) for key in self if key.startswith(prefix))


def random_program(rows, command):
    rng, seen = random.Random(command[0]), []
    for _ in range(rng.randint(1, 6)):
        key, other, value = rng.choice(KEYS), rng.choice(KEYS), copy.deepcopy(rng.choice(VALUES))
        match rng.randrange(14):
            case 0 | 1 | 2:
                rows[key] = value
            case 3:
                del rows[key]
            case 4:
                rows[other] = rows.pop(key, value)
            case 5 if type(found := rows.setdefault(key, [])) is list:
                (found[0] if found and type(found[0]) is list else found).append(value)
            case 6 if isinstance(found := rows.get(key), dict):
                found[other] = found.pop(other, value)
            case 7:
                seen.append((len(rows), bool(rows), key in rows, 1 in rows, rows.get(1, "none")))
            case 8:
                seen.append(repr([list(rows), list(rows.scan(key[:1])), next(rows.scan(key), None)]))
            case 9:
                rows.update({key: value, other: 0})
            case 10:
                for name, found in rows.scan(key[:2]):
                    rows[name + "+"] = found
                    del rows[name]
            case 11 if rng.random() < 0.3:
                rows.clear()
            case 12:
                raise raft.Refused("no")
            case 13:
                seen.append(repr(rows[key]))
    return seen


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(5))
def test_rows_give_what_a_copied_dict_gives(tmp_path, seed):
    rng, plain, machine = random.Random(seed), SortedDict(), opened(tmp_path, random_program)
    for _ in range(120):
        commands, expected = [[rng.getrandbits(32)] for _ in range(rng.randint(1, 5))], []
        for command in commands:
            changed = copy.deepcopy(plain)
            try:
                expected.append(random_program(changed, command))
                plain = changed
            except Exception as error:
                expected.append(error)
        assert repr(run(machine, *commands)) == repr(expected)
        if rng.random() < 0.03:
            flush(machine)
            machine.close()
            machine = opened(tmp_path, random_program)
        assert repr(list(machine.state.items())) == repr(list(plain.scan("")))
        assert len(machine.state) == len(plain)


def test_the_text_of_rows_and_their_digest_never_change():
    texts = {
        '{"b":[1,true,null],"a":"é\\n\\u0000"}': {"b": [1, True, None], "a": "é\n\0"},
        ' [1e+16,0.1,"\\u00e9"]': [1e16, 0.1, "é"],
        " 18446744073709551616": 1 << 64,
        '#["dict",1,["Decimal","1.50"]]': {1: Decimal("1.50")},
    }
    for text, value in texts.items():
        assert (encode_row(value)[0], decode_row(text)) == (text, value)
    machine = raft.RowMachine(ledger)
    run(machine, ["open", 0, 2])
    assert machine.digest() == "b5cc11931cccdc4e9e3f570814968d7b00c802670c7831da00ef9348a25be7d8"


def test_the_digest_follows_the_rows_and_not_their_history():
    one, other = raft.RowMachine(ledger), raft.RowMachine(ledger)
    run(one, ["open", 0, 3])
    run(other, ["open", 2, 4], ["close", 3], ["open", 0, 2], ["move", 0, 1, 5])
    assert one.digest() != other.digest()
    run(other, ["move", 1, 0, 5])
    assert one.digest() == other.digest()


def share(rows):
    rows["new"] = {"items": rows["old"]}


def nest(rows):
    for _ in range(300):
        rows["new"] = [rows.get("new")]


@pytest.mark.parametrize(
    ("change", "kind", "words"),
    [
        (share, raft.Refused, "store a copy"),
        (nest, raft.Refused, "nested deeper"),
        (lambda rows: rows.update(new=object()), raft.Refused, "unsupported type object"),
        (lambda rows: rows["old"].append("é" * (ROW_BYTES_MAX // 2)), raft.Refused, "over several keys"),
        (lambda rows: rows.update({1: 1}), TypeError, "must be a str"),
        (lambda rows: rows.update({"\ud800": 1}), UnicodeEncodeError, "surrogate"),
        (lambda rows: rows.popitem(), TypeError, "no order of insertion"),
        (lambda rows: ValueError("returned"), ValueError, "returned"),
    ],
)
def test_a_command_that_rows_cannot_hold_changes_nothing(change, kind, words):
    def apply(rows, command):
        rows.setdefault("old", []).append(command[0])
        return change(rows) if command[0] == "bad" else None

    machine = raft.RowMachine(apply)
    _, error, _ = run(machine, ["first"], ["bad"], ["last"])
    assert type(error) is kind and words in str(error)
    assert machine.state == {"old": ["first", "last"]}


def test_a_key_may_be_a_member_of_a_string_enum():
    key = StrEnum("Key", "total").total
    machine = raft.RowMachine(lambda rows, _: rows.update({key: rows.get(key, 0) + rows.get("total", 1)}))
    run(machine, [], [])
    assert machine.state == {"total": 2} and machine.state[key] == 2


def test_the_rows_cannot_outlive_their_command():
    machine = raft.RowMachine(lambda rows, _: rows.update(a=1) or (rows, rows.scan()))
    [(rows, scan)] = run(machine, [])
    for use in (lambda: rows["a"], lambda: len(rows), lambda: list(scan), lambda: rows.update(a=2)):
        with pytest.raises(RuntimeError, match="after `apply` has returned"):
            use()


def test_a_reader_cannot_change_the_state_or_see_two_of_them():
    machine = raft.RowMachine(ledger)
    run(machine, ["open", 0, 3])
    machine.state["account/0000000"]["balance"] = 0
    with pytest.raises(TypeError):
        machine.state["new"] = 1
    scan = machine.state.scan("account/")
    assert next(scan)[1]["balance"] == 100
    run(machine, ["move", 0, 1, 5])
    with pytest.raises(RuntimeError, match="changed during iteration"):
        next(scan)


def test_the_work_of_a_command_does_not_grow_with_the_state():
    def take(rows, command):
        if command[0] == "open":
            return ledger(rows, command)
        del rows[next(rows.scan("account/"))[0]]
        return raft.Refused(len(rows))

    def steps_with(count):
        machine, steps = raft.RowMachine(take), []
        run(machine, ["open", 0, count])
        machine._replica.database._connection.set_progress_handler(lambda: steps.append(1), 1)
        assert run(machine, ["take"])[0].args == (count - 1,) and machine.digest()
        return len(steps)

    assert 0 < steps_with(2000) == steps_with(20)
