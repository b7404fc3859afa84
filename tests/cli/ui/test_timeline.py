"""From the nodes' reports to frames and events."""

from dataclasses import replace

import pytest

from quorumlog_cli.ui.logs import NODE_ROWS_MAX, ROWS_MAX, SPANS_MAX
from quorumlog_cli.ui.states import Entry, LinkFault, NodeState, Report, RoleChange
from quorumlog_cli.ui.timeline import EVENTS_MAX, Timeline, sides


def report(name: str, commit_index: int, *entries: Entry) -> Report:
    last = entries[-1].index if entries else commit_index
    state = NodeState(
        name, last_index=last, stable_index=last, commit_index=commit_index, applied_index=commit_index
    )
    return Report(state, entries=entries)


def add(timeline: Timeline, *reports: Report, now_s: float = 1) -> None:
    timeline.add({each.state.name: each.state for each in reports}, reports, now_s)


def test_an_uncommitted_entry_is_replaced() -> None:
    timeline, first, winner = Timeline(), Entry(1, 1, "put a"), Entry(2, 2, "put c")
    add(timeline, report("n1", 1, first, Entry(2, 1, "put b")), report("n2", 2, first, winner))
    cells = timeline.present()["rows"][-1]["cells"]
    assert [(cell["text"], cell["state"]) for cell in cells] == [("put b", "stored"), ("put c", "applied")]
    add(timeline, report("n1", 2, winner), report("n2", 2))
    cell = timeline.present()["rows"][-1]["cells"][0]
    assert (cell["text"], cell["replaced"]) == ("put c", {"term": 1, "text": "put b"})
    assert (timeline.events[-1]["kind"], timeline.events[-1]["texts"]) == ("replaced", ["put b"])


def test_the_fate_of_an_entry_is_known_once_any_node_has_committed_it_or_a_later_term() -> None:
    timeline, first = Timeline(), Entry(1, 1, "put a")
    lonely = Entry(2, 1, "put b"), Entry(3, 1, "put c")
    add(timeline, report("n1", 1, first, *lonely), report("n2", 1, first, Entry(2, 2, "term 2 begins")))
    assert [timeline.fate(index, 1) for index in (1, 2, 3)] == ["committed", None, None]
    add(timeline, report("n1", 1, *lonely), report("n2", 2, Entry(2, 2, "term 2 begins")))
    assert [timeline.fate(index, 1) for index in (1, 2, 3)] == ["committed", "replaced", "replaced"]
    assert timeline.fate(3, 2) is None
    for index, term in (1, 1), (2, 1), (3, 2):
        timeline.follow(index, term, "k")
    for _ in range(2):
        add(timeline, report("n1", 1), report("n2", 2))
    fates = [(event["index"], event["fate"]) for event in timeline.events if event["kind"] == "fate"]
    assert fates == [(1, "committed"), (2, "replaced")]


def test_bookkeeping_is_folded_and_a_gap_is_not_filled_in() -> None:
    timeline = Timeline()
    add(timeline, report("n1", 9, *(Entry(i, 1, "clock", True) for i in (1, 2, 3)), Entry(9, 1, "put a")))
    rows = [(row["first"], row["last"], row["cells"][0].get("fold")) for row in timeline.present()["rows"]]
    assert rows == [(1, 3, "bookkeeping"), (4, 8, None), (9, 9, "")]


def test_a_configuration_is_shown_if_it_differs() -> None:
    timeline = Timeline()
    entries = [Entry(i, 1, f"config: voters {voters}") for i, voters in enumerate((3, 3, 3, 4), 1)]
    add(timeline, report("n1", 4, *entries))
    texts = [row["cells"][0]["text"] for row in timeline.present()["rows"]]
    assert texts == ["config: voters 3", "", "config: voters 4"]


def test_a_configuration_looks_the_same_at_a_node_that_lacks_the_earlier_ones() -> None:
    timeline, entries = Timeline(), [Entry(i, 1, "config: voters 3") for i in (1, 2)]
    add(timeline, report("n1", 2, *entries))
    add(timeline, report("n1", 2), report("n2", 2, entries[1]))
    first, second = timeline.present()["rows"][-1]["cells"]
    assert first == second


def test_an_election_between_two_samples_has_a_frame_for_each_step() -> None:
    timeline = Timeline()
    add(timeline, report("n1", 0))
    changes = [RoleChange(1.1, "n1", "candidate", 2), RoleChange(1.2, "n1", "leader", 2)]
    for now_s in (2, 3):  # a node repeats its changes
        add(timeline, replace(report("n1", 0), role_changes=changes), now_s=now_s)
    frames = [timeline.get_frame(event["id"]) for event in timeline.events if event["kind"] == "role"]
    assert [frame and frame["nodes"][0]["role"] for frame in frames] == ["candidate", "leader"]


def changed(one: Report, **fields) -> Report:
    return replace(one, state=replace(one.state, **fields))


def test_a_vote_is_reported_only_when_it_is_cast() -> None:
    timeline, follower = Timeline(), changed(report("n1", 0), role="follower", term=2, leader="n2")
    add(timeline, follower)
    changes = [
        RoleChange(1.1, "n1", "follower", 2, voted_for="n2"),
        RoleChange(1.2, "n1", "follower", 3, voted_for="n3"),
        RoleChange(1.3, "n1", "follower", 3, voted_for="n3"),
    ]
    add(timeline, replace(follower, role_changes=changes), now_s=2)
    assert [event["voted_for"] for event in timeline.events if event["kind"] == "role"] == ["", "n3", ""]


def test_a_compaction_and_a_snapshot_are_told_apart() -> None:
    timeline, entries = Timeline(), [Entry(i, 1, f"put {i}") for i in (1, 2, 3)]
    add(timeline, report("n1", 3, *entries), report("n2", 1, entries[0]))
    compacted = changed(report("n1", 3), first_index=3)
    add(timeline, compacted, changed(report("n2", 2), first_index=3, applied_index=1))
    add(timeline, compacted, changed(report("n2", 3, entries[2]), first_index=3, snapshot_index=2))
    events = [(event["kind"], event["node"], event["index"]) for event in [*timeline.events][1:]]
    assert events == [("compacted", "n1", 2), ("snapshot", "n2", 2)]
    rows = [
        [(cell.get("text"), cell["state"]) for cell in row["cells"]] for row in timeline.present()["rows"]
    ]
    assert rows[1:] == [[("put 2", "compacted"), (None, "snapshot")], [("put 3", "applied")] * 2]


def test_a_log_that_was_compacted_before_the_first_sample() -> None:
    timeline = Timeline()
    add(timeline, changed(report("n1", 9), first_index=10))
    [row] = timeline.present()["rows"]
    assert (row["first"], row["last"], row["cells"][0]["state"]) == (1, 9, "compacted")


@pytest.mark.slow
def test_memory_is_bounded() -> None:
    timeline = Timeline()
    for index in range(1, 2 * SPANS_MAX):
        one = report("n1", index, Entry(index, 1, "put a"))
        add(timeline, replace(one, state=replace(one.state, process="paused" if index % 2 else "running")))
    assert len(timeline.tails["n1"].spans()) == SPANS_MAX
    assert len(timeline.present()["rows"]) <= ROWS_MAX + NODE_ROWS_MAX
    assert len(timeline.events) == EVENTS_MAX
    assert timeline.get_frame(1) is None


def test_a_stopped_node_does_not_join_two_sides() -> None:
    cut = NodeState("n1", faults=(LinkFault("n1", "n2", is_cut=True),))
    assert sides([cut, NodeState("n2"), NodeState("n3")]) == [["n1", "n2", "n3"]]
    assert sides([cut, NodeState("n2"), NodeState("n3", "stopped")]) == [["n1", "n3"], ["n2"]]
