"""The drawing of a history contains all calls, and no text from users can run in it as code."""

import base64
import hashlib
import json
import random
import re
from itertools import pairwise

import pytest

from kvstore.checking import history_timeline
from kvstore.checking.acknowledged import State
from kvstore.checking.history import History, Mark, Put, PutResult, Range, RangeResult
from kvstore.checking.history_timeline import draw
from kvstore.checking.timeline import Span, Timeline, render
from kvstore.checking.verdict import Evidence, check_history
from tests.kvstore.checking.page import Page
from tests.support.histories import A, B, Scribe, kv, random_run

HOSTILE = "</script><script>alert(1)</script></script x><!--<script <img src=x onerror=f()>\u2028&\"'\x1b[2J"


def hostile_history() -> History:
    scribe, value = Scribe(), HOSTILE.encode()
    scribe.ok(1_000, 2_000, Put(value, value), 2, PutResult())
    scribe.ok(3_000, 4_000, Range(value), 2, RangeResult((kv(value, value + b"!", 2, 2, 1),)))
    unknown = scribe.info(5_000, Put(A, b"1"))
    unknown.error, unknown.gave_up_ns = HOSTILE, 9_000
    refused = scribe.info(6_000, Put(B, b"1"))
    refused.outcome, refused.return_ns, refused.error = "fail", 7_000, HOSTILE
    for one in scribe.operations:
        one.node = HOSTILE
    return History(scribe.operations, [Mark(2_500, HOSTILE, HOSTILE)])


def test_nothing_that_is_shown_can_run_and_nothing_is_fetched() -> None:
    text = draw(check_history(hostile_history()), HOSTILE)
    page = Page(text)
    names = [tag for tag, _ in page.tags]
    assert names.count("script") == 2 and names.count("style") == 1
    assert not {"img", "link", "iframe", "object", "embed", "base", "form"} & set(names)
    for _, attributes in page.tags:
        assert not {"src", "href", "style"} & attributes.keys()
        assert not [name for name in attributes if name.startswith("on")]
    assert not re.findall(r"https?:|url\(|@import|fetch\(|XMLHttp|innerHTML|eval|import\(", text)
    style, data, script = page.blocks
    assert not {"<", ">", "&"} & set(
        data
    )  # even the beginning of a tag could end the block too early or never
    policy = next(own["content"] for tag, own in page.tags if tag == "meta" and "http-equiv" in own)
    assert policy is not None
    assert policy.startswith("default-src 'none'; ") and "unsafe" not in policy
    for block in (style, script):
        digest = base64.b64encode(hashlib.sha256(block.encode()).digest()).decode()
        assert f"'sha256-{digest}'" in policy


def test_what_is_in_the_picture() -> None:
    page = Page(draw(check_history(hostile_history()), "h.jsonl"))
    data = page.data
    assert data["total"] == 8_000
    assert data["spans"]["start"] == [0, 2_000, 4_000, 5_000]
    assert data["spans"]["end"] == [1_000, 3_000, 8_000, 6_000]
    kinds = [data["spans"]["kinds"][kind] for kind in data["spans"]["kind"]]
    assert kinds == ["ok", "ok", "unknown", "refused"]
    assert data["spans"]["light"] == [0, 1, 0, 0]
    assert [mark["at"] for mark in data["marks"]] == [1_500]
    assert [fault["spans"] for fault in data["faults"]] == [[1]]
    assert data["faults"][0]["text"].startswith("phantom: ")
    assert "wrong" in page.text and "What is wrong" in page.text
    texts = json.dumps(data, ensure_ascii=False)
    assert "\x1b" not in texts and "\u2028" not in texts


def test_spans_of_a_lane_never_overlap_and_successive_clients_share_one() -> None:
    """The script of the page uses a binary search to find the visible calls."""
    run = random_run(random.Random(3), 60, lost_share=0.2)
    data = Page(draw(check_history(run.history), "h.jsonl")).data
    rows = list(zip(data["spans"]["lane"], data["spans"]["start"], data["spans"]["end"], strict=True))
    assert rows == sorted(rows)
    for before, after in pairwise(rows):
        assert before[0] < after[0] or before[2] <= after[1]
    assert len(rows) == 61
    assert len(data["lanes"]) < 20
    assert max(lane for lane, _, _ in rows) == len(data["lanes"]) - 1


def test_the_drawing_of_a_long_history_shows_the_part_around_the_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(history_timeline, "OPERATIONS_DRAWN_MAX", 20)
    monkeypatch.setattr(history_timeline, "TRUNCATION_THRESHOLD", 5)
    scribe = Scribe()
    for i in range(100):
        scribe.ok(10 * i, 10 * i + 5, Put(A, b"%03d" % i + b"-" * 300), i + 2, PutResult())
    scribe.operations[70].revision = 3
    page = Page(draw(check_history(History(scribe.operations)), "h.jsonl"))
    titles = page.data["spans"]["title"]
    assert len(titles) == 20
    assert any(title.startswith("#1 ") or title.startswith("#70 ") for title in titles)
    assert "20 of 100 calls are drawn" in page.text
    assert all(fault["spans"] for fault in page.data["faults"][:1])


def test_the_drawing_marks_the_time_of_a_revision_without_a_writer() -> None:
    scribe = Scribe()
    for start, revision in ((100, 2), (200, 3), (400, 5), (500, 6)):
        scribe.ok(start, start + 50, Put(A, b"%d" % revision), revision, PutResult())
    (fault,) = Page(draw(check_history(History(scribe.operations)), "h.jsonl")).data["faults"]
    assert (fault["spans"], fault["between"]) == ([1, 2], [100, 350])
    del scribe.operations[:2]  # before all known operations
    (fault,) = Page(draw(check_history(History(scribe.operations)), "h.jsonl")).data["faults"]
    assert (fault["spans"], fault["between"]) == ([0], [0, 50])
    scribe.operations[0].revision = 2  # after all of them, so only a read at the end shows it
    state = State("final.json", 7, {}, is_file=True)
    faults = Page(draw(check_history(History(scribe.operations), Evidence([state])), "h.jsonl")).data[
        "faults"
    ]
    (fault,) = [one for one in faults if one["text"].startswith("gap")]
    assert fault["between"] == [0, 150]


def test_an_empty_history_has_a_picture_too() -> None:
    data = Page(draw(check_history(History()), "h.jsonl")).data
    assert (data["total"], data["lanes"]) == (1, [])


def test_spans_are_sorted_by_lane_and_times_count_from_the_start() -> None:
    lanes = ["leader", "client 1"]
    spans = [Span(1, 200, 300, "refused", "put"), Span(0, 100, 900, "ok", "n1, term 2")]
    timeline = Timeline("T", "correct", lanes=lanes, spans=spans, marks=[Mark(150, "cut")])
    data = Page(render(timeline)).data
    assert data["lanes"] == [{"name": "leader"}, {"name": "client 1"}]
    assert data["spans"]["title"] == ["n1, term 2", "put"]
    assert data["marks"] == [{"at": 50, "text": "cut"}]
