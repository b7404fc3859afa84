"""The snapshots of the simulator's own state machine."""

import pytest

from raft.testing.nodes.state_machine import (
    DurableState,
    KeyValueMachine,
    KeyValueSource,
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
        with pytest.raises(ValueError, match=r"truncated|does not match"):
            sink.finish()
    with pytest.raises(AssertionError):
        sink.commit()
