"""Fuzzes the compiled codec of frames between members. It must return or raise what the Python code does, and
encode the messages that it has decoded to the same bytes as that.

To find errors of memory too, compile raft/_frames.pyx with -fsanitize=address, and set PYTHONMALLOC=malloc.
"""

import atheris

from tests.fuzz import fuzz

with atheris.instrument_imports(include=["raft.transport.codec", "raft.core.entry_codec"]):
    from raft.core import messages as m
    from raft.core.types import Entry
    from raft.transport import codec

EXAMPLES = [
    m.AppendEntries(1, 2, 3, 4, 2, [Entry(5, 2, 0, b"a"), Entry(6, 3, 0, b"")], 4, needs_no_reply=True),
    m.AppendEntries(1, 2, 3, 2**64 - 2, 3, [Entry(2**64 - 1, 3, 0, b"last")], 4),
    m.AppendEntries(1, 2, 3, 4, 2, (), 4, checksums=(7,)),
    m.AppendEntriesReply(1, 2, 3, True, 4, 5, 6, 7, 8),
    m.Heartbeat(1, 2, codec.TERM_MAX, 4, 5, 2**32 - 1, 1),
    m.HeartbeatReply(1, 2, 3, 4, 5, 6, 7, takes_offers=True),
    m.Propose(1, 2, 3, 4, 5, [b"a", b""], 6),
    m.ReadIndex(1, 2, 3, 4, 5, confirms_leader=True),
    m.ReadIndexReply(1, 2, 3, 4, 5, 6, 7),
    m.CommitOffer(1, 2, 3, 4),
    m.TimeoutNow(1, 2, 3),
]


def check(data: bytes) -> None:
    outcomes = []
    for decode in (codec.decode_messages, codec._decode_messages):
        try:
            outcomes.append(decode(data, 1, 2))
        except codec.CodecError as error:
            outcomes.append(([], str(error)))
    assert repr(outcomes[0]) == repr(outcomes[1])
    for message in outcomes[0][0]:
        assert codec.encode_frames([message], 100) == codec._encode_frames([message], 100)


if __name__ == "__main__":
    assert codec._compiled is not None, "raft._frames is not compiled"
    fuzz("peer_frames", check, [frame.data for frame in codec.encode_frames(EXAMPLES, 0)])
