"""Encoding and decoding messages, and malformed data that is refused."""

import contextlib
import dataclasses
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.core import entry_codec
from raft.core import messages as m
from raft.core.acks.codec import encode_policy
from raft.core.acks.types import AckPolicy
from raft.core.errors import ChangeRefusal, DropReason
from raft.core.log import CHECKSUMS_MAX
from raft.core.membership_codec import DETAILS_BYTES_MAX, MEMBERS_MAX, encode_membership
from raft.core.placement import LeaderReason
from raft.core.types import Entry, EntryKind, Membership, MembershipChange
from raft.pb import peer_pb2 as pb
from raft.transport import codec
from tests.raft.core.helpers.ack_strategies import labels_of_one, policies

IDS = st.integers(1, 2**64 - 1)
NUMBERS = st.integers(0, 2**63)
TERMS = st.integers(1, codec.TERM_MAX)
ENVELOPE = {"sender": IDS, "to": IDS, "term": TERMS}


CONFIGURATION = encode_membership(Membership(voters=frozenset({1, 2}), details=((2, b"there"),)))


@st.composite
def entries_at(draw: st.DrawFn, index: int, term: int) -> Entry:
    kind = draw(st.sampled_from(EntryKind)).value
    data = CONFIGURATION if kind == EntryKind.MEMBERSHIP else draw(st.binary(max_size=40))
    return Entry(index, term, kind, data)


@st.composite
def appends(draw: st.DrawFn) -> m.AppendEntries:
    prev_index = draw(st.integers(0, 2**40))
    terms = sorted(draw(st.lists(st.integers(1, 2**40), max_size=6)))
    entries = [draw(entries_at(prev_index + 1 + i, term)) for i, term in enumerate(terms)]
    return m.AppendEntries(
        sender=draw(IDS),
        to=draw(IDS),
        term=draw(st.integers(terms[-1] if terms else 1, 2**41)),
        prev_index=prev_index,
        prev_term=draw(st.integers(0, terms[0] if terms else 2**40)),
        entries=entries or (),
        commit_index=draw(NUMBERS),
        checksums=tuple(draw(st.lists(st.integers(0, 2**32 - 1), max_size=min(prev_index, CHECKSUMS_MAX)))),
    )


CHANGES = st.builds(
    MembershipChange,
    voters=st.frozensets(IDS, max_size=4),
    learners=st.frozensets(IDS, max_size=4),
    removes=st.frozensets(IDS, max_size=4),
    details=st.lists(st.tuples(IDS, st.binary(max_size=20)), max_size=4).map(tuple),
    auto_leave=st.booleans(),
    leaves=st.booleans(),
    is_strict=st.booleans(),
    labels=st.lists(st.tuples(IDS, labels_of_one()), max_size=3).map(tuple),
    ack=st.none() | policies(),
    ack_before=st.none() | policies(),
    command_kinds=st.lists(st.integers(0, 255), max_size=2).map(tuple),
    retires=st.frozensets(st.integers(1, 2**64 - 1), max_size=2),
)

MEMBER_ACKS = st.builds(m.MemberAcks, IDS, NUMBERS, NUMBERS, st.booleans())
ALL_ACKS = st.lists(MEMBER_ACKS, max_size=5, unique_by=lambda one: one.node_id).map(sorted)

MESSAGES = st.one_of(
    st.builds(m.RequestVote, **ENVELOPE, last_index=NUMBERS, last_term=NUMBERS, forced=st.booleans()),
    st.builds(m.RequestVoteReply, **ENVELOPE, granted=st.booleans()),
    st.builds(m.PreVote, **ENVELOPE, last_index=NUMBERS, last_term=NUMBERS),
    st.builds(m.PreVoteReply, **ENVELOPE, granted=st.booleans()),
    appends(),
    st.builds(
        m.AppendEntriesReply,
        **ENVELOPE,
        rejected=st.booleans(),
        match_index=NUMBERS,
        reject_index=NUMBERS,
        hint_index=NUMBERS,
        hint_term=NUMBERS,
        recovering=IDS | st.just(0),
    ),
    st.builds(m.Heartbeat, **ENVELOPE, commit_index=NUMBERS, read_position=NUMBERS),
    st.builds(
        m.HeartbeatReply,
        **ENVELOPE,
        read_position=NUMBERS,
        recovering=IDS | st.just(0),
        takes_offers=st.booleans(),
    ),
    st.builds(m.CommitOffer, **ENVELOPE, index=NUMBERS),
    st.builds(m.RecoveryGoal, **ENVELOPE, run_id=IDS, index=NUMBERS),
    st.builds(m.Acks, **ENVELOPE, members=ALL_ACKS, wants_applied=st.booleans()),
    st.builds(m.AckInterest, **ENVELOPE, wants_applied=st.booleans()),
    st.builds(m.LinkProbe, **ENVELOPE),
    st.builds(m.LinkReport, **ENVELOPE, reached=st.lists(IDS, max_size=5)),
    st.builds(m.Applied, **ENVELOPE, index=NUMBERS),
    st.builds(m.StateRequest, **ENVELOPE, index=NUMBERS),
    st.builds(
        m.StateReport,
        **ENVELOPE,
        applied_index=NUMBERS,
        digest_index=NUMBERS,
        digest=st.text("0a"),
        next_digest_index=NUMBERS,
        vote=st.tuples(NUMBERS, NUMBERS),
        has_state=st.booleans(),
        suspect_index=NUMBERS,
        version=st.sampled_from([None, 0, 2]),
        is_outdated=st.booleans(),
        is_copy=st.booleans(),
        matched=st.tuples(IDS),
        switch_level=st.integers(0, 2),
        is_trusted=st.booleans(),
        is_idle=st.booleans(),
    ),
    st.builds(m.TimeoutNow, **ENVELOPE),
    st.builds(
        m.ReadIndex,
        **ENVELOPE,
        position=NUMBERS,
        run_id=IDS,
        confirms_leader=st.booleans(),
        awaits_offers=st.booleans(),
    ),
    st.builds(
        m.ReadIndexReply, **ENVELOPE, position=NUMBERS, run_id=IDS, index=NUMBERS, offered_index=NUMBERS
    ),
    st.builds(
        m.Propose,
        **ENVELOPE,
        request_id=NUMBERS,
        run_id=IDS,
        payloads=st.lists(st.binary(max_size=30), min_size=1, max_size=5),
        max_batch_delay_us=st.integers(0, 2**32 - 1),
    ),
    st.builds(m.ProposeReply, **ENVELOPE, request_id=NUMBERS, run_id=IDS, reason=st.sampled_from(DropReason)),
    st.builds(m.ChangeRequest, **ENVELOPE, request_id=NUMBERS, run_id=IDS, change=CHANGES),
    st.builds(m.ChangeReply, **ENVELOPE, request_id=NUMBERS, run_id=IDS, index=st.integers(1, 2**63)),
    st.builds(
        m.ChangeReply,
        **ENVELOPE,
        request_id=NUMBERS,
        run_id=IDS,
        index=st.just(0),
        refusal=st.sampled_from(ChangeRefusal),
        refused_id=NUMBERS,
    ),
)


def encoded(*messages: m.Message) -> bytes:
    # Each has its own cache: the messages come from different logs, so equal positions may have different
    # entries.
    return codec.frame_of([codec.encode_message(message, codec.BlockCache()) for message in messages])


@given(st.lists(MESSAGES, max_size=8))
def test_a_frame_comes_back_as_it_was(messages: list[m.Message]) -> None:
    frame = codec.decode_frame(encoded(*messages))
    assert frame.messages == messages
    assert [type(message) for message in frame.messages] == [type(message) for message in messages]
    assert frame.handshake is None and frame.unknown_count == 0


compiled = pytest.mark.skipif(codec._compiled is None, reason="raft._frames is not compiled")
FREQUENT_MESSAGES = MESSAGES.filter(lambda message: type(message) in codec._FREQUENT)


def outcome(work) -> str:
    """Return what comes of `work`, as text: that also tells a list from a tuple, and True from 1."""
    try:
        return repr(work())
    except (ValueError, TypeError) as error:
        return repr(error)


def assert_same_encoding(messages: list[m.Message], bytes_max: int = 1000) -> None:
    by_protobuf = outcome(partial(codec._encode_frames, messages, bytes_max))
    assert outcome(partial(codec.encode_frames, messages, bytes_max)) == by_protobuf


def assert_same_decoding(data: bytes, sender: int = 1, to: int = 2) -> None:
    by_protobuf = outcome(partial(codec._decode_messages, data, sender, to))
    assert outcome(partial(codec.decode_messages, data, sender, to)) == by_protobuf


def commands(*positions: tuple[int, int]) -> list[Entry]:
    return [Entry(index, term, 0, b"command") for index, term in positions]


@compiled
@given(st.lists(st.tuples(MESSAGES, st.integers(2, 3)), max_size=5), st.integers(0, 300))
def test_compiled_code_writes_and_reads_the_frames_of_protobuf(addressed, bytes_max: int) -> None:
    messages = [dataclasses.replace(message, sender=1, to=to) for message, to in addressed]
    appends = [message for message in messages if isinstance(message, m.AppendEntries)]
    # Appends that are sent together come from one log.
    messages = [message for message in messages if not any(message is other for other in appends[1:])]
    assert_same_encoding(messages, bytes_max)
    for frame in codec.encode_frames(messages, bytes_max):
        assert frame.data == encoded(*frame.messages)
        assert_same_decoding(frame.data)


def test_each_receiver_gets_its_messages_in_order_and_in_frames_within_the_limit() -> None:
    vote, beat, later = m.TimeoutNow(1, 2, 3), m.Heartbeat(1, 2, 3, 4), m.Heartbeat(1, 2, 3, 5)
    large, other = m.Propose(1, 2, 3, 4, 5, [bytes(200)]), m.CommitOffer(1, 3, 3, 4)
    assert codec.encode_frames([vote, other, beat, later, large, vote], 100) == [
        (2, encoded(vote, beat, later), [vote, beat, later], False, beat),
        (2, encoded(large), [large], True, None),
        (2, encoded(vote), [vote], False, None),
        (3, encoded(other), [other], False, None),
    ]


@compiled
@pytest.mark.parametrize(
    "message",
    [
        m.Heartbeat(1, 2, 3, commit_index=-1),
        m.Heartbeat(1, 2, 3, commit_index=True),
        m.Heartbeat(1, 2**64, 3, commit_index=1),
        m.Propose(1, 2, 3, 4, 5, [b"a"], max_batch_delay_us=2**32),
        m.Propose(1, 2, 3, 4, 5, [b"a", None]),
        m.Propose(1, 2, 3, 4, 5, ["text"]),
        m.Propose(1, 2, 3, 4, 5, [b"", bytearray(b"a")]),
        m.AppendEntriesReply(1, 2, 3, rejected=2),
        m.AppendEntries(1, 2, 3, 0, 0, commands((0, 1)), 0),
        m.AppendEntries(1, 2, 3, 0, 0, commands((1, 0)), 0),
        m.AppendEntries(1, 2, 3, 0, 0, commands((1, 1), (3, 1)), 0),
        m.AppendEntries(1, 2, 3, 0, 0, commands((1, 2), (2, 1)), 0),
        m.AppendEntries(1, 2, 3, 0, 0, commands((2**64 - 1, 1), (0, 1)), 0),
        m.AppendEntries(1, 2, 3, 0, 0, [Entry(1, 1, 9, b"")], 0),
        m.AppendEntries(1, 2, 3, 0, 0, [Entry(1, 1, 0, bytearray(b"a"))], 0),
    ],
)
def test_compiled_code_leaves_odd_values_to_protobuf(message: m.Message) -> None:
    assert_same_encoding([message])


@compiled
def test_frequent_messages_need_no_protobuf(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "pb", None)
    messages = [
        m.Propose(1, 2, 3, 4, 5, [bytes(20_000), b""], 6),
        m.AppendEntries(1, 2, 3, 4, 3, [Entry(5, 3, 0, b"command")], 4, needs_no_reply=True),
        m.AppendEntriesReply(1, 2, 3, rejected=False, match_index=2**63, recovering=2**64 - 1),
        m.Heartbeat(1, 2, 0, 0, reason=max(LeaderReason)),
        m.HeartbeatReply(1, 2, 3, 4),
        m.ReadIndex(1, 2, 3, 4, 5),
        m.ReadIndexReply(1, 2, 3, 4, 5, 6),
        m.AppendEntries(1, 2, 3, 0, 0, commands(*[(index, 2) for index in range(1, 5000)]), 0),
    ]
    (frame,) = codec.encode_frames(messages, codec.FRAME_BYTES_MAX)
    assert codec.decode_messages(frame.data, 1, 2) == (messages, 0, 0)


@pytest.mark.slow
@compiled
@given(FREQUENT_MESSAGES, st.integers(0, 255))
def test_compiled_code_reads_damaged_frames_as_protobuf_does(message: m.Message, byte: int) -> None:
    whole = encoded(message)
    for at in range(min(len(whole), 100)):
        before, after = whole[:at], whole[at + 1 :]
        for data in (
            before,
            before + after,
            before + bytes([byte]) + after,
            before + bytes([whole[at] ^ 128]) + after,
        ):
            assert_same_decoding(data, message.sender, message.to)


@compiled
@pytest.mark.parametrize(
    "rest",
    [
        "8201 02 0801 8201 02 1002",  # a body in two parts
        "8201 02 0801 8a01 02 0802",  # two bodies
        "8201 02 0801 1807",  # the term comes last
        "8201 04 0801 0802",  # a field comes twice
        "8201 04 0801 1801",  # a field of a later version
        "8201 02 0a00",  # another wire type
        "8201 0b 08ffffffffffffffffff7f",  # more than 64 bits
        "8201 07 888080808000 01",  # a tag that is longer than it needs to be
        "ba01 08 1a00 20ffffffff7f",  # more than 32 bits
        "72 02 2802",  # true, but not 1
    ],
)
def test_compiled_code_reads_odd_messages_as_protobuf_does(rest: str) -> None:
    envelope = pb.PeerMessage(sender=1, to=2, term=3).SerializeToString()
    assert_same_decoding(codec.frame_of([envelope + bytes.fromhex(rest)]))


@compiled
def test_compiled_code_reads_damaged_entries_as_python_does() -> None:
    whole = encoded(m.AppendEntries(1, 2, 3, 4, 2, commands((5, 2), (6, 3)), 4))
    for at in range(len(whole)):
        for byte in (0, 1, 2, 4, 255):
            assert_same_decoding(whole[:at] + bytes([byte]) + whole[at + 1 :])


@compiled
def test_compiled_code_keeps_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in ("FRAME_MESSAGES_MAX", 2), ("PAYLOADS_MAX", 2), ("FRAME_BYTES_MAX", 200):
        monkeypatch.setattr(codec, name, limit)
    cases = [
        *([m.Heartbeat(1, 2, 3, 4)] * count for count in (2, 3)),
        *([m.Heartbeat(1, 2, codec.TERM_MAX + excess, 4)] for excess in (0, 1)),
        *([m.Propose(1, 2, 3, 4, 5, payloads)] for payloads in ([], [b""] * 2, [b""] * 3, [bytes(200)])),
        *(
            [m.AppendEntries(1, 2, 3, 0, 0, [Entry(i + 1, 1, 0, bytes(size)) for i in range(count)], 0)]
            for count, size in ((2, 8), (3, 8), (2, 9))
        ),
    ]
    frames = [encoded(*messages) for messages in cases]
    monkeypatch.setattr(entry_codec, "BLOCK_ENTRIES_MAX", 2)
    monkeypatch.setattr(entry_codec, "ENTRY_DATA_BYTES_MAX", 8)
    limited = codec._compiled_codec()
    monkeypatch.setattr(codec, "encode_frames", limited.encode_frames)
    monkeypatch.setattr(codec, "decode_messages", limited.decode_messages)
    for messages, frame in zip(cases, frames, strict=True):
        assert_same_encoding(messages)
        assert_same_decoding(frame)


def test_every_kind_of_message_has_an_encoder_and_a_decoder() -> None:
    kinds = set(m.Message.__args__)  # type: ignore[attr-defined]
    assert set(codec._ENCODERS) == kinds
    bodies = {field.name for field in pb.PeerMessage.DESCRIPTOR.oneofs_by_name["body"].fields}
    assert set(codec._DECODERS) == bodies == {name for name, _ in codec._ENCODERS.values()}


@given(MESSAGES, st.data())
def test_a_damaged_frame_is_refused_or_read_but_never_breaks_the_reader(
    message: m.Message, data: st.DataObject
) -> None:
    frame = bytearray(encoded(message))
    for _ in range(data.draw(st.integers(1, 4))):
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(frame)))
    with contextlib.suppress(codec.CodecError):
        codec.decode_frame(bytes(frame[:cut]))


@given(st.binary(max_size=200))
def test_garbage_is_refused_or_empty(data: bytes) -> None:
    for decode in (codec.decode_frame, codec.decode_handshake_reply):
        with contextlib.suppress(codec.CodecError):
            decode(data)


@given(
    IDS,
    IDS,
    NUMBERS,
    IDS,
    IDS,
    st.text(max_size=codec.NAME_CHARS_MAX),
    st.lists(st.text(max_size=20), max_size=codec.ADDRESSES_MAX).map(tuple),
)
def test_a_handshake_comes_back(
    sender: int, to: int, cluster_id: int, incarnation: int, run_id: int, name: str, at: tuple[str, ...]
) -> None:
    hello = codec.Handshake(codec.PROTOCOL_VERSION, cluster_id, sender, to, incarnation, run_id, name, at)
    assert codec.decode_frame(codec.encode_handshake(hello)).handshake == hello


def test_the_largest_handshake_fits_its_limit() -> None:
    most = 2**64 - 1
    name = "\U0001f40d" * codec.NAME_CHARS_MAX
    addresses = ("\U0001f40d" * codec.ADDRESS_CHARS_MAX,) * codec.ADDRESSES_MAX
    hello = codec.Handshake(codec.PROTOCOL_VERSION, most, most, most, most, most, name, addresses)
    data = codec.encode_handshake(hello)
    assert len(data) <= codec.HANDSHAKE_BYTES_MAX
    assert codec.decode_frame(data).handshake == hello


@pytest.mark.parametrize(
    ("addresses", "text"),
    [
        (("x:1",) * (codec.ADDRESSES_MAX + 1), "a member has 17 addresses; the limit is 16"),
        (("",) * 10_000, "10000 addresses"),
        (("x" * (codec.ADDRESS_CHARS_MAX + 1),), "an address of more than 261 characters"),
    ],
)
def test_a_handshake_with_too_many_or_too_long_addresses_is_refused(
    addresses: tuple[str, ...], text: str
) -> None:
    hello = pb.PeerFrame(handshake=pb.Handshake(sender=1, to=2, addresses=addresses))
    with pytest.raises(codec.CodecError, match=text):
        codec.decode_frame(hello.SerializeToString())


def test_a_message_kind_of_a_later_version_is_skipped_and_counted() -> None:
    later = pb.PeerMessage(sender=1, to=2, term=3).SerializeToString() + bytes([0x9A, 0x06, 2, 8, 1])
    known = codec.encode_message(m.TimeoutNow(1, 2, 3), codec.BlockCache())
    frame = codec.decode_frame(codec.frame_of([later, known, later]))
    assert frame.messages == [m.TimeoutNow(1, 2, 3)]
    assert frame.unknown_count == 2


def append_of(*entries: Entry) -> pb.PeerMessage:
    return pb.PeerMessage(sender=1, to=2, term=9, append_entries=pb.AppendEntries(entries=block(*entries)))


def configuration(data: bytes) -> pb.PeerMessage:
    """An append with a configuration between commands."""
    command = Entry(1, 1, EntryKind.COMMAND, b"x")
    return append_of(command, Entry(2, 1, EntryKind.MEMBERSHIP, data), Entry(3, 1, 0, b""))


def change(**fields: object) -> pb.PeerMessage:
    request = pb.ChangeRequest(request_id=1, change=pb.MembershipChange(**fields))  # type: ignore[arg-type]
    return pb.PeerMessage(sender=1, to=2, term=9, change_request=request)


def policy_bytes(place: int, value: int) -> bytes:
    """A policy with one changed byte. Byte 5 is the first of the timeout, which is then 0."""
    data = bytearray(encode_policy(AckPolicy(wait_timeout_ms=1)))
    data[place] = value
    return bytes(data)


def acks(*node_ids: int) -> pb.PeerMessage:
    members = [pb.MemberAcks(node_id=node_id, persisted_index=7) for node_id in node_ids]
    return pb.PeerMessage(sender=1, to=2, term=9, acks=pb.Acks(members=members))


def change_reply(**fields: int) -> pb.PeerMessage:
    return pb.PeerMessage(sender=1, to=2, term=9, change_reply=pb.ChangeReply(**fields))


def block(*entries: Entry) -> bytes:
    return entry_codec.encode_entries(entries)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (pb.PeerMessage(to=2, timeout_now=pb.TimeoutNow()), "bad envelope"),
        (pb.PeerMessage(sender=1, timeout_now=pb.TimeoutNow()), "bad envelope"),
        (pb.PeerMessage(sender=1, heartbeat=pb.Heartbeat()), "bad envelope"),
        (
            pb.PeerMessage(
                sender=1, to=2, term=9, append_entries=pb.AppendEntries(entries=block(Entry(2, 1, 0, b"")))
            ),
            "entry 2 does not follow prev_index 0",
        ),
        (
            pb.PeerMessage(
                sender=1, to=2, term=3, append_entries=pb.AppendEntries(entries=block(Entry(1, 4, 0, b"")))
            ),
            "and the message term 3",
        ),
        (
            pb.PeerMessage(
                sender=1,
                to=2,
                term=9,
                append_entries=pb.AppendEntries(
                    prev_index=6, prev_term=5, entries=block(Entry(7, 4, 0, b""))
                ),
            ),
            "between prev_term 5",
        ),
        (
            pb.PeerMessage(sender=1, to=2, term=9, append_entries=pb.AppendEntries(entries=b"\x01\x02")),
            "bad append_entries",
        ),
        (
            pb.PeerMessage(
                sender=1, to=2, term=9, append_entries=pb.AppendEntries(prev_index=2, checksums=[1, 2, 3])
            ),
            r"too many checksums \(3\) for prev_index 2",
        ),
        (pb.PeerMessage(sender=1, to=2, term=9, propose=pb.Propose(request_id=1)), "no payload"),
        (
            pb.PeerMessage(sender=1, to=2, term=2**64 - 1, pre_vote=pb.PreVote()),
            "message term 18446744073709551615 is out of range",
        ),
        (pb.PeerMessage(sender=1, to=2, term=9, propose_reply=pb.ProposeReply(reason=77)), "77"),
        (configuration(b""), "bad append_entries: truncated membership"),
        (configuration(CONFIGURATION[:-1]), "bad append_entries: member details are truncated or too long"),
        (configuration(CONFIGURATION + b"x"), "bad append_entries: 1 trailing bytes after the membership"),
        (configuration(encode_membership(Membership())), "a configuration without voters"),
        (
            configuration(encode_membership(Membership(voters=frozenset({1, 3}))).replace(b"\x03", b"\x01")),
            "out of order, or duplicated",
        ),
        (change(voters=[0]), "0 is not a node id"),
        (change(details=[pb.MemberDetails(data=b"x")]), "0 is not a node id"),
        (change(removes=[5, 5]), "names a member twice"),
        (change(voters=[7] * 1000), "a change of more than 256 members"),
        (change(learners=range(1, MEMBERS_MAX + 2)), "a change of more than 256 members"),
        (change(details=[pb.MemberDetails(node_id=1)] * 10_000), "a change of more than 256 members"),
        (
            change(details=[pb.MemberDetails(node_id=1, data=bytes(DETAILS_BYTES_MAX + 1))]),
            "details exceed 16384 bytes",
        ),
        (change(labels=[pb.MemberLabels(labels=b"\0")]), "0 is not a node id"),
        (change(labels=[pb.MemberLabels(node_id=1)]), "truncated labels"),
        (change(labels=[pb.MemberLabels(node_id=1, labels=b"\0x")]), "1 trailing bytes after the labels"),
        (change(labels=[pb.MemberLabels(node_id=1, labels=b"\1\1a\1\xff")]), "bad change_request"),
        (change(labels=[pb.MemberLabels(node_id=1, labels=b"\1\1a\xff")]), "a label is truncated"),
        (change(labels=[pb.MemberLabels(node_id=1, labels=b"\xff")]), "a member has 255 labels"),
        (change(labels=[pb.MemberLabels(node_id=1, labels=b"\0")] * 300), "more than 256 members"),
        (change(ack_policy=b""), "truncated ack policy"),
        (change(ack_policy=policy_bytes(1, 7)), "AckStage"),
        (change(ack_policy=policy_bytes(4, 4)), "flags 0x4"),
        (change(ack_policy=policy_bytes(5, 0)), "wait_timeout_ms is 0"),
        (change(ack_policy=policy_bytes(13, 17)), "17 rules"),
        (change(ack_policy=policy_bytes(13, 1)), "truncated labels or ack policy"),
        (change(ack_policy=policy_bytes(0, 1) + b"x"), "1 trailing bytes after the ack policy"),
        (acks(2, 2), "out of order, or duplicated"),
        (acks(3, 2), "out of order, or duplicated"),
        (acks(0, 2), "out of order, or duplicated"),
        (acks(*range(1, MEMBERS_MAX + 2)), "acknowledgements from 257 members"),
        (change_reply(request_id=1), "exactly one of an index and a refusal"),
        (change_reply(request_id=1, index=5, refusal=0), "exactly one of an index and a refusal"),
        (change_reply(request_id=1, refusal=77), "77 is not a valid ChangeRefusal"),
    ],
)
def test_malformed_data_is_refused_with_the_reason(body: pb.PeerMessage, text: str) -> None:
    with pytest.raises(codec.CodecError, match=text):
        codec.decode_messages(codec.frame_of([body.SerializeToString()]), 1, 2)


@pytest.mark.parametrize(
    "wish",
    [
        MembershipChange(voters=frozenset(range(1, MEMBERS_MAX + 2))),
        MembershipChange(removes=frozenset({0})),
        MembershipChange(labels=((4, (("zo ne", "a"),)),)),
        MembershipChange(labels=((0, ()),)),
        MembershipChange(command_kinds=(256,)),
        MembershipChange(learners=frozenset({4}), details=((4, bytes(DETAILS_BYTES_MAX + 1)),)),
    ],
)
def test_a_change_beyond_the_limits_is_not_encoded(wish: MembershipChange) -> None:
    with pytest.raises(codec.CodecError):
        codec.encode_frames([m.ChangeRequest(1, 2, 3, 4, 5, wish)], 1000)


def test_an_oversize_frame_is_refused_before_it_is_parsed() -> None:
    with pytest.raises(codec.CodecError, match="the limit is"):
        codec.decode_frame(bytes(codec.FRAME_BYTES_MAX + 1))


def test_the_block_of_entries_is_packed_once_for_all_followers(monkeypatch: pytest.MonkeyPatch) -> None:
    packed = []
    real = entry_codec.encode_entries
    monkeypatch.setattr(entry_codec, "encode_entries", lambda e: packed.append(len(e)) or real(e))
    entries = [Entry(5, 2, 0, b"x"), Entry(6, 2, 0, b"y")]
    blocks = codec.BlockCache()
    for to in (2, 3, 4):
        codec.encode_message(m.AppendEntries(1, to, 2, 4, 1, entries, 3), blocks)
    codec.encode_message(m.AppendEntries(1, 5, 2, 5, 2, entries[1:], 3), blocks)
    assert packed == [2, 1]
