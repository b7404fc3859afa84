"""Parts of a CoreNode: the state machine's snapshots, and the table of waiting calls."""

from __future__ import annotations

import pytest

from raft.core.ready import Proposed
from raft.testing.checkers.linearizability import Operation
from raft.testing.nodes.requests import RequestTable
from raft.testing.nodes.state_machine import (
    DurableState,
    KeyValueMachine,
    KeyValueSource,
    Origin,
    Write,
    WriteKind,
)


def test_a_state_can_be_sent_from_any_chunk_on() -> None:
    state = {1: 100, 2: 200, 3: 300}
    chunks = list(KeyValueSource(state, 7).chunks(None))
    assert len(chunks) > 5
    for number, chunk in enumerate(chunks, 1):
        assert list(KeyValueSource(state, 7).chunks(chunk.position)) == chunks[number:]
    durable_state = DurableState()
    machine = KeyValueMachine(durable_state)
    sink = machine.begin_restore()
    for chunk in chunks:
        sink.write(chunk.data)
    sink.finish()
    assert durable_state.index == 0
    sink.commit()
    assert machine.applied_index == 0
    machine.restore(sink, 7)
    assert (machine.state, machine.applied_index) == (state, 7)
    assert KeyValueMachine(durable_state).state == state


def test_half_a_state_cannot_be_finished() -> None:
    sink = KeyValueMachine(DurableState()).begin_restore()
    for chunk in list(KeyValueSource({1: 100}, 7).chunks(None))[:-1]:
        sink.write(chunk.data)
        with pytest.raises(ValueError, match=r"state|bytes"):
            sink.finish()
    with pytest.raises(AssertionError):
        sink.commit()


class Deaf:
    def write_returned(self, operation: Operation, result: object) -> None: ...

    def read_returned(self, operation: Operation, value: int) -> None: ...

    def connection_lost(self, operation: Operation) -> None: ...


def table_with_one() -> tuple[RequestTable, Operation]:
    table = RequestTable(run_id=7)
    operation = Operation(1, 0, Write(1, WriteKind.PUT, 0, 0), invoked_at=0, floor=0)
    table.add_write(operation, Deaf(), b"")
    return table, operation


def test_an_unsent_write_has_certainly_failed() -> None:
    table, operation = table_with_one()
    assert table.give_up(operation)


def test_a_sent_write_is_unknown() -> None:
    table, operation = table_with_one()
    table.mark_sent(Proposed(3, 10, 0))
    assert not table.give_up(operation)


def test_a_refused_batch_is_unsent_again() -> None:
    table, operation = table_with_one()
    table.mark_sent(Proposed(3, 0, 1))
    assert table.batch_refused(2) == 0
    assert table.batch_refused(1) == 1
    assert table.give_up(operation)


def test_an_entry_of_a_later_term_proves_the_loss() -> None:
    table, operation = table_with_one()
    table.mark_sent(Proposed(3, 10, 0))
    assert table.term_applied(3) == 0
    assert table.term_applied(4) == 1
    assert table.give_up(operation)


def test_writes_skipped_by_a_snapshot_are_given_up() -> None:
    """Everything sent in the snapshot's last term or before may be in the skipped part."""
    table, operation = table_with_one()
    table.mark_sent(Proposed(3, 10, 0))
    assert table.skipped(2) == []
    assert [write.operation for write in table.skipped(3)] == [operation]
    assert table.term_applied(4) == 0 and not table.sent


def test_commands_of_another_run_answer_nobody() -> None:
    table, operation = table_with_one()
    table.mark_sent(Proposed(3, 10, 0))
    assert table.take_applied(Origin(8, 1)) is None
    found = table.take_applied(Origin(7, 1))
    assert found is not None and found.operation is operation
    assert table.take_applied(Origin(7, 1)) is None
