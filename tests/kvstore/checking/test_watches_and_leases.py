"""Histories with watches and leases: right ones pass, and each fault names the answers that contradict each
other."""

import io
from pathlib import Path
from typing import Any

import pytest

from kvstore.checking.history import Put
from kvstore.checking.history_file import HistoryUnreadable, read_history, save_history
from kvstore.checking.history_timeline import draw
from kvstore.checking.logs import LogEntry, NodeLog
from kvstore.checking.verdict import Evidence, Report, check_history
from tests.kvstore.checking.page import Page

S = 1_000_000_000

HISTORY = f"""
{{"format":"quorumlog-history","version":1}}
{{"type":"watch","id":100,"key":"a","range_end":"c","start_revision":2}}
{{"type":"invoke","id":1,"process":1,"t":0,"f":"grant","arg":{{"ttl":5}}}}
{{"type":"ok","id":1,"t":{S},"revision":1,"resp":{{"lease":7,"ttl":5}}}}
{{"type":"invoke","id":2,"process":1,"t":{S},"f":"put","arg":{{"key":"a","value":"1","lease":7}}}}
{{"type":"ok","id":2,"t":{S},"revision":2,"resp":{{}}}}
{{"type":"invoke","id":3,"process":1,"t":{S},"f":"txn","arg":{{"success":[{{"f":"put","key":"a1","value":"2","lease":7}},{{"f":"put","key":"b","value":"3"}}]}}}}
{{"type":"ok","id":3,"t":{S},"revision":3,"resp":{{"succeeded":true,"results":[{{}},{{}}]}}}}
{{"type":"events","id":100,"node":"n1","t":{S},"events":[{{"put":{{"key":"a","value":"1","create_revision":2,"mod_revision":2,"version":1,"lease":7}}}}]}}
{{"type":"events","id":100,"node":"n2","t":{S},"events":[{{"put":{{"key":"a1","value":"2","create_revision":3,"mod_revision":3,"version":1,"lease":7}}}},{{"put":{{"key":"b","value":"3","create_revision":3,"mod_revision":3,"version":1}}}}]}}
{{"type":"invoke","id":4,"process":2,"t":{2 * S},"f":"renew","arg":{{"lease":7}}}}
{{"type":"ok","id":4,"t":{3 * S},"revision":3,"resp":{{"ttl":5}}}}
{{"type":"invoke","id":5,"process":1,"t":{6 * S},"f":"put","arg":{{"key":"b","value":"4"}}}}
{{"type":"ok","id":5,"t":{6 * S},"revision":4,"resp":{{}}}}
{{"type":"events","id":100,"t":{6 * S},"events":[{{"put":{{"key":"b","value":"4","create_revision":3,"mod_revision":4,"version":2}}}}]}}
{{"type":"events","id":100,"t":{8 * S},"events":[{{"delete":"a","revision":5}},{{"delete":"a1","revision":5}}]}}
{{"type":"events","id":100,"t":{9 * S},"revision":5,"events":[]}}
{{"type":"invoke","id":6,"process":2,"t":{9 * S},"f":"renew","arg":{{"lease":7}}}}
{{"type":"ok","id":6,"t":{9 * S},"revision":5,"resp":{{"ttl":0}}}}
{{"type":"invoke","id":7,"process":3,"t":{9 * S},"f":"range","arg":{{"key":"\\u0000","range_end":"\\u0000"}}}}
{{"type":"ok","id":7,"t":{9 * S},"revision":5,"resp":{{"kvs":[{{"key":"b","value":"4","create_revision":3,"mod_revision":4,"version":2}}]}}}}
""".lstrip()  # noqa: E501
LINES = HISTORY.splitlines(keepends=True)
DELETES = '{"delete":"a","revision":5},', ',{"delete":"a1","revision":5}'


def check(lines: list[str], **options: Any) -> Report:
    return check_history(read_history(io.BytesIO("".join(lines).encode()), "it"), **options)


def changed(line: int, old: str, new: str) -> list[str]:
    """Return the history with a change in one line, counted from 1."""
    assert old in LINES[line - 1]
    return [text.replace(old, new) if number == line else text for number, text in enumerate(LINES, 1)]


def without(line: int) -> list[str]:
    return LINES[: line - 1] + LINES[line:]


def test_a_right_history(tmp_path: Path) -> None:
    report = check(LINES, with_wgl=True)
    assert report.status == "correct", report.violations
    assert [check.name for check in report.checks] == [
        *("revisions", "acknowledged", "watches", "leases", "search")
    ]
    save_history(report.history, tmp_path / "again")
    with (tmp_path / "again").open("rb") as file:
        again = read_history(file, "again")
    assert (again.operations, again.replies) == (report.history.operations, report.history.replies)


def test_what_is_missing_shows_by_what_others_were_told() -> None:
    """Without the watch, the end of the lease explains the revision that nobody made."""
    assert check([line for line in LINES if '"id":100' not in line]).status == "correct"


def test_logs_do_not_miss_writes_with_leases() -> None:
    """Whoever reads a log cannot tell such a write from others that no history has."""
    unreadable = [LogEntry(index, 1, None, True) for index in range(1, 5)]
    log = NodeLog("n1", 6, [*unreadable, LogEntry(5, 1, Put(b"b", b"4"), True), LogEntry(6, 1, None, True)])
    report = check(LINES, evidence=Evidence(logs=[log], has_all_voters=True))
    assert report.status == "correct", report.violations


def test_a_lease_may_end_early_if_somebody_may_have_revoked_it() -> None:
    lines = [line.replace('"ttl":5', '"ttl":50') for line in LINES]
    assert {each.kind for each in check(lines).violations} == {"lease-ended-early"}
    lines[10] = lines[10].replace('"renew"', '"revoke"').replace('"process":2', '"process":4')
    lines[11] = '{"type":"info","id":4}\n'
    assert check(lines).status == "correct"


EARLY = [line.replace(f"{9 * S}", f"{4 * S}") for line in LINES[17:19]]
LATE = LINES[20].replace(
    '"kvs":[', '"kvs":[{"key":"a","value":"1","create_revision":2,"mod_revision":2,"version":1,"lease":7},'
)
UNANSWERED = [*LINES[:13], LINES[14].replace('"4"', '"5"'), *LINES[15:]]

WRONG = {
    "an event is lost": (without(9), "lost-event", [5, 9]),
    "an event comes twice": ([*LINES[:9], LINES[8], *LINES[9:]], "doubled-event", [9, 10]),
    "an event comes late": ([*LINES[:8], LINES[9], LINES[8], *LINES[10:]], "event-order", [9, 10]),
    "a revision is divided": (
        [*LINES[:15], *(LINES[15].replace(part, "") for part in (DELETES[1], DELETES[0])), *LINES[16:]],
        "divided-revision",
        [16, 17],
    ),
    "another value": (changed(15, '"value":"4"', '"value":"3"'), "wrong-event", [13, 15]),
    "another key": (changed(15, '"key":"b"', '"key":"a2"'), "wrong-event", [13, 15]),
    "a value of nobody": (UNANSWERED, "phantom", [14]),
    "a lease ends early": (changed(16, f'"t":{8 * S}', f'"t":{6 * S}'), "lease-ended-early", [11, 16]),
    "a renewal finds no lease": ([*LINES[:17], *EARLY], "lease-ended-early", [11, 18]),
    "a key outlives its lease": (changed(16, DELETES[1], ""), "outlived-lease", [10, 16]),
    "a key is read after its lease": ([*LINES[:20], LATE], "outlived-lease", [16, 20]),
}


@pytest.mark.parametrize("name", WRONG)
def test_a_wrong_history(name: str) -> None:
    lines, kind, culprits = WRONG[name]
    found = {each.kind: [one.line for one in each.operations] for each in check(lines).violations}
    assert found.get(kind) == culprits


def test_the_picture_marks_what_a_watch_was_told() -> None:
    page = Page(draw(check(WRONG["another value"][0]), "it"))
    assert [lane["name"] for lane in page.data["lanes"]] == ["clients 1, 3", "client 2", "watch 100"]
    [fault] = page.data["faults"]
    titles = [page.data["spans"]["title"][span] for span in fault["spans"]]
    assert titles == ["#5 acknowledged (client 1)", "#100 received"]


@pytest.mark.parametrize(
    ("line", "old", "new", "words"),
    [
        (2, '"id":100', '"id":1', "line 3, field 'id': 1 is the id of an earlier call"),
        (2, '"start_revision":2', '"start_revision":0', "line 2, field 'start_revision'"),
        (9, '"id":100', '"id":101', "watch 101 has not been started"),
        (9, '"put"', '"putt"', "line 9, field 'events[0].delete': is missing"),
        (10, '"t"', '"revision":2,"t"', "line 10, field 'revision'"),
        (11, '"lease"', '"ttl"', "line 11, field 'arg.lease': is missing"),
    ],
)
def test_an_unreadable_history(line: int, old: str, new: str, words: str) -> None:
    with pytest.raises(HistoryUnreadable) as caught:
        check(changed(line, old, new))
    assert words in str(caught.value)
