"""Two histories can be distinguished by their terms after the logs were compacted."""

from hypothesis import given
from hypothesis import strategies as st

from raft.core import term_history
from raft.core.term_history import NO_TERMS, TermHistory
from raft.core.types import Entry, EntryKind
from tests.raft.core.helpers.node import MemoryLog, voters

TERMS = st.lists(st.tuples(st.integers(1, 2), st.integers(1, 3), st.integers(0, 3)), max_size=5)
"""For each term: by how much it rises, the run that leads it, and its number of commands."""


def log_of(*terms: tuple[int, int, int]) -> MemoryLog:
    """Make a log of (term, run of its leader, commands)."""
    entries: list[Entry] = []
    for term, run, commands in terms:
        entries.append(Entry(len(entries) + 1, term, EntryKind.NOOP, b"%d" % run))
        for _ in range(commands):
            entries.append(Entry(len(entries) + 1, term, EntryKind.COMMAND, b"by %d" % run))
    return MemoryLog(entries)


def history_of(log: MemoryLog) -> TermHistory:
    return NO_TERMS.through(log.last_index, log)


def test_a_reused_term_number_is_another_term():
    own = log_of((1, 11, 3), (2, 12, 5))
    others = log_of((1, 11, 3), (2, 13, 9), (3, 14, 0))
    assert history_of(own).first_difference(history_of(others)) == 5
    assert history_of(others).first_difference(history_of(own)) == 5


def test_a_longer_log_of_the_same_history_has_no_difference():
    own = history_of(log_of((1, 11, 3), (4, 12, 5)))
    others = history_of(log_of((1, 11, 3), (4, 12, 9), (5, 13, 1)))
    assert own.first_difference(others) == others.first_difference(own) == 0


@given(TERMS, TERMS, TERMS, st.data())
def test_it_finds_where_two_logs_diverge(common: list, own_rest: list, other_rest: list, data: st.DataObject):
    """It does not matter how often each log was compacted, as long as both know the last term that they
    share."""

    def built(run_of_rest: int, rest: list) -> MemoryLog:
        terms, term = [], 0
        for position, (rise, run, commands) in enumerate([*common, *rest]):
            term += rise
            terms.append((term, run if position < len(common) else run_of_rest + run, commands))
        return log_of(*terms)

    def cut_at_times(log: MemoryLog) -> TermHistory:
        known, membership = NO_TERMS, voters(1)
        for index in sorted(data.draw(st.sets(st.integers(1, max(log.last_index, 1))))):
            if index <= log.last_index:
                known = known.through(index, log)
                log.compact(index, membership)
        return known.through(log.last_index, log)

    own, others = built(10, own_rest), built(20, other_rest)
    pairs = zip(own.list, others.list, strict=False)
    expected = next((entry.index for entry, other in pairs if entry != other), 0)
    assert cut_at_times(own).first_difference(cut_at_times(others)) == expected


def test_terms_dropped_before_they_were_noted_prove_nothing():
    terms = [(1, 11, 3), (2, 12, 3), (3, 13, 3)]
    whole, cut = log_of(*terms), log_of(*terms)
    known = NO_TERMS.through(2, cut)
    cut.compact(6, voters(1))
    late = known.through(12, cut)
    assert [start.index for start in late.starts] == [9], "entry 7 belongs to a term that began earlier"
    assert late.first_difference(history_of(whole)) == history_of(whole).first_difference(late) == 0
    cut.compact(12, voters(1))
    assert known.through(12, cut) == TermHistory(12, ()), "a log without entries is not asked"


def test_the_oldest_terms_are_forgotten(monkeypatch):
    monkeypatch.setattr(term_history, "TERMS_MAX", 2)
    log = log_of((1, 11, 1), (2, 12, 1), (3, 13, 1))
    assert [start.term for start in history_of(log).starts] == [2, 3]
    assert history_of(log_of((1, 14, 1))).first_difference(history_of(log)) == 0


def test_a_history_up_to_an_earlier_index():
    log = log_of((1, 11, 3), (2, 12, 3))
    assert history_of(log).through(4, log) == NO_TERMS.through(4, log)
