"""The compiled encoder of batches does what the one in Python does, also with entries that are invalid."""

from random import Random

import pytest

from raft.core import entry_codec
from raft.core.types import Entry, EntryKind, HardState
from raft.storage.record import BatchTooLarge, Part, RecordType, encode_batch

compiled = pytest.importorskip("raft._log_batch")

WRONG_NUMBERS = (-1, 0, 1, 4, 255, 256, (1 << 64) - 1, 1 << 64)


def random_appended(dice):
    appended, index, term = [], dice.choice((1, 50, 1 << 40)), dice.choice((1, 1 << 63))
    for _ in range(dice.randint(0, 4)):
        if dice.random() < 0.2:
            index, term = max(index + dice.randint(-5, 1), 1), max(term + dice.randint(-1, 1), 1)
        entries = []
        for _ in range(dice.randint(1, 5)):
            kind = dice.choice(list(EntryKind)) if dice.random() < 0.1 else 0
            entries.append(Entry(index, term, kind, dice.randbytes(dice.choice((0, 1, 29, 79, 300, 6000)))))
            index, term = index + 1, term + (dice.random() < 0.1)
        if dice.random() < 0.1:
            at, field = dice.randrange(len(entries)), dice.choice(("index", "term", "kind"))
            entries[at] = entries[at]._replace(**{field: dice.choice(WRONG_NUMBERS)})
        appended.append(dice.choice((list, tuple))(entries))
    return appended


def random_arguments(dice):
    kinds = RecordType.SEGMENT_HEADER, RecordType.SNAPSHOT_MARK, RecordType.TRUNCATED_PREFIX
    parts = [Part(kind, dice.randbytes(dice.randint(0, 60))) for kind in kinds if dice.random() < 0.2]
    state = HardState(*(dice.getrandbits(64) for _ in range(3))) if dice.random() < 0.5 else None
    place = dice.getrandbits(64), dice.getrandbits(32), dice.getrandbits(31), dice.getrandbits(32)
    bytes_target, bytes_max = dice.choice((1, 42, 100, 1000, 1 << 20)), dice.choice((56, 9000, 1 << 30))
    return parts, random_appended(dice), state, place, dice.getrandbits(32), bytes_target, bytes_max


def outcome(encode, arguments):
    try:
        return encode(*arguments)
    except ValueError as error:
        return type(error)


@pytest.mark.parametrize("count", [500, pytest.param(50_000, marks=pytest.mark.slow)])
def test_both_encoders_agree(count):
    refusals = set()
    for seed in range(count):
        arguments = random_arguments(Random(seed))
        expected = outcome(encode_batch, arguments)
        assert outcome(compiled.encode_batch, arguments) == expected, seed
        refusals.add(expected if isinstance(expected, type) else None)
    assert refusals == {None, ValueError, BatchTooLarge}


@pytest.mark.parametrize("encode", [encode_batch, compiled.encode_batch])
def test_an_entry_beyond_the_limit_is_refused(encode):
    entry = Entry(1, 1, 0, bytes(entry_codec.ENTRY_DATA_BYTES_MAX + 1))
    assert outcome(encode, ((), [[entry]], None, (1, 1, 0, 0), 0, 100, 1 << 30)) is ValueError


def test_data_may_be_a_bytearray():
    def encoded(data):
        return compiled.encode_batch((), [[Entry(1, 1, 0, data)]], None, (1, 1, 0, 0), 0, 100, 1000)

    assert encoded(bytearray(b"data")) == encoded(b"data")


@pytest.mark.parametrize("entries", [[], [None], [(1, 1, 0)], [(1, 1, 0, None)], [(1, 1, 0, "text")], None])
def test_what_is_no_entry_raises(entries):
    with pytest.raises((TypeError, ValueError)):
        compiled.encode_batch((), [entries], None, (1, 1, 0, 0), 0, 100, 1000)
