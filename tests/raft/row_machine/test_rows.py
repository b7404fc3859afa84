"""Rows behave like a dict that is copied before each command, or refuse the command."""

import copy
import random
import tracemalloc
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from itertools import islice

import pytest

import raft
from raft.row_machine.encoding import decode_row, encode_row
from raft.row_machine.rows import ROW_BYTES_MAX
from raft.row_machine.stored_table import StoredTable
from tests.raft.row_machine.machines import copy_state, flush, ledger, opened, run, shrink_cache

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

    def scan(self, prefix, after=None):
        keys = [key for key in self if key.startswith(prefix) and (after is None or key > after)]
        return ((key, self[key]) for key in keys if key in self)


def random_program(rows, command):
    rng, seen = random.Random(command[0]), []
    for _ in range(rng.randint(1, 6)):
        key, other, value = rng.choice(KEYS), rng.choice(KEYS), copy.deepcopy(rng.choice(VALUES))
        match rng.randrange(16):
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
            case 14:
                seen.append(repr(list(rows.scan(key[:1], after=other))))
            case 15:
                for name, _ in rows.scan("", after=other):
                    seen.append((name, next(rows.scan(name[:1]))[0]))
                    for flipped in rng.choices(KEYS, k=2):
                        rows.pop(flipped) if flipped in rows else rows.update({flipped: 0})
    return seen


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("seed", range(12))
def test_rows_give_what_a_copied_dict_gives(tmp_path, monkeypatch, seed):
    """Also at each stage of a flush, in scans that outlive commands, and in snapshots."""
    options = shrink_cache(monkeypatch) if seed % 2 else {}
    rng, plain, scans = random.Random(seed), SortedDict(), []
    machine = opened(tmp_path, random_program, **options)
    for _ in range(150):
        commands, expected = [[rng.getrandbits(32)] for _ in range(rng.randint(1, 5))], []
        for command in commands:
            changed = copy.deepcopy(plain)
            try:
                expected.append(random_program(changed, command))
                plain = changed
            except Exception as error:
                expected.append(error)
        assert repr(run(machine, *commands)) == repr(expected)
        match rng.randrange(30):
            case 0:
                flush(machine)
                machine.close()
                machine, scans = opened(tmp_path, random_program, **options), []
            case 1 | 2 | 3:
                machine.finish_write()
            case 4 | 5:
                machine.flush()
            case 6:
                with closing(opened(tmp_path / "copy")) as receiver:
                    copy_state(machine, receiver)
                    assert repr(list(receiver.state.items())) == repr(list(plain.scan("")))
        prefix, after = rng.choice(KEYS)[:1], rng.choice([None, *KEYS])
        scans = [
            *scans[-5:],
            (machine.state.scan(prefix, after=after), iter(list(plain.scan(prefix, after)))),
        ]
        for scan, rows in scans:
            assert repr(next(scan, None)) == repr(next(rows, None))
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
        assert (encode_row(value)[0].decode(), decode_row(text.encode())) == (text, value)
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


def test_a_lone_surrogate_fails_whatever_is_in_memory():
    machine = raft.RowMachine(
        lambda rows, command: (list(rows), rows.get(command[0]), *rows.scan(command[1]))
    )
    assert {type(error) for error in run(machine, ["\ud800", ""], ["", "\ud800"])} == {UnicodeEncodeError}


def queue(rows, command):
    match command:
        case ["page", after]:
            return [key for key, _ in islice(rows.scan("account/", after=after), 10)]
        case ["take", count]:
            for _ in range(count):
                del rows[next(rows.scan("account/"))[0]]
                rows[f"account/z{len(rows):07}{next(iter(rows))}"] = 1
        case _:
            return ledger(rows, command)


def work_of(tmp_path, monkeypatch, accounts, *commands):
    """Return the steps of SQLite, and the keys that were looked at, for commands on stored rows."""
    steps, key_from = [], StoredTable.key_from
    with monkeypatch.context() as patch:
        patch.setattr(StoredTable, "key_from", lambda *call: steps.append(1) or key_from(*call))
        with closing(opened(tmp_path / str(accounts), queue)) as machine:
            run(machine, ["open", 0, accounts])
            flush(machine)
            steps.clear()
            machine._replica.database._connection.set_progress_handler(lambda: steps.append(1), 1)
            assert not any(isinstance(result, Exception) for result in run(machine, *commands))
    return len(steps)


def test_the_work_of_a_command_does_not_grow_with_the_state(tmp_path, monkeypatch):
    small, large = (
        work_of(tmp_path, monkeypatch, count, ["take", 1], ["page", f"account/{count - 50:07}"])
        for count in (100, 2000)
    )
    assert 0 < small == large


@pytest.mark.parametrize("takes", [lambda n: [["take", n]], lambda n: [["take", 1]] * n], ids=["one", "many"])
def test_repeated_scans_of_a_queue_are_linear(tmp_path, monkeypatch, takes):
    few, many = (work_of(tmp_path, monkeypatch, count + 1, *takes(count)) for count in (40, 400))
    assert many < 12 * few


def test_the_cache_keeps_to_its_size(tmp_path):
    machine = opened(tmp_path, cache_bytes=1 << 20)
    tracemalloc.start()
    try:
        for first in range(0, 5000, 100):
            run(machine, ["open", first, first + 100])
            if machine.flush_wanted():
                flush(machine)
        assert 400_000 < tracemalloc.get_traced_memory()[0] < 1 << 20
    finally:
        tracemalloc.stop()
    with pytest.raises(ValueError, match="cache_bytes"):
        raft.RowMachine(ledger, cache_bytes=64)
