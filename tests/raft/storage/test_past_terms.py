"""terms.json: the terms that a shortened log no longer contains."""

from random import Random

import pytest

from raft.core.term_history import NO_TERMS, TermHistory, TermStart
from raft.core.types import Entry, EntryKind, SnapshotMeta
from raft.storage.errors import CorruptIdentity
from raft.storage.json_file import write_json
from raft.storage.memory_disk import MemoryDisk
from raft.storage.past_terms import TERMS_NAME, PastTerms
from tests.raft.core.helpers.node import MemoryLog, voters

HISTORY = TermHistory(2**40, (TermStart(1, 1, 0), TermStart(7, 3, 2**32 - 1)))


@pytest.fixture
def disk() -> MemoryDisk:
    disk = MemoryDisk()
    disk.make_directory("/n")
    disk.sync_directory("/")
    return disk


def test_what_was_noted_is_there_after_a_power_cut(disk: MemoryDisk):
    terms = PastTerms(disk, "/n")
    assert terms.persisted == NO_TERMS
    terms.record(HISTORY)
    assert terms.persisted == HISTORY
    disk.crash(Random(1))
    assert PastTerms(disk, "/n").persisted == HISTORY


def test_a_late_note_takes_nothing_back(disk: MemoryDisk):
    """A snapshot has brought later terms, while the log was about to be cut."""
    terms = PastTerms(disk, "/n")
    terms.record(HISTORY)
    terms.record(TermHistory(9, HISTORY.starts[:1]))
    assert terms.persisted == PastTerms(disk, "/n").persisted == HISTORY


@pytest.mark.parametrize(
    "content", [{}, {"last_index": "1", "starts": []}, {"last_index": 1, "starts": ["1 1"]}]
)
def test_a_file_that_is_none_is_named(disk: MemoryDisk, content: dict[str, object]):
    write_json(disk, "/n", TERMS_NAME, content)
    with pytest.raises(CorruptIdentity, match=r"/n/terms\.json: a field is missing or invalid"):
        PastTerms(disk, "/n")


def test_the_log_goes_on_where_the_notes_end(disk: MemoryDisk):
    terms = PastTerms(disk, "/n")
    log = MemoryLog([Entry(index, 1 + index // 4, EntryKind.COMMAND, b"") for index in range(1, 10)])
    whole = terms.through(9, log)
    assert [start.index for start in whole.starts] == [1, 4, 8]
    assert terms.through(6, log) == TermHistory(6, whole.starts[:2])
    terms.record(terms.through(6, log))
    log.compact(6, voters(1))
    assert PastTerms(disk, "/n").through(9, log) == terms.through(9, log) == whole


def test_the_terms_of_a_snapshot_take_the_place_of_those_that_were_read(disk: MemoryDisk):
    terms = PastTerms(disk, "/n")
    log = MemoryLog([Entry(1, 1, EntryKind.COMMAND, b"")])
    terms.through(1, log)
    terms.record(HISTORY)
    log.replace(SnapshotMeta(HISTORY.last_index, 3, voters(1)))
    assert terms.through(HISTORY.last_index, log) == HISTORY
