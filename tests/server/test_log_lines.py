"""No text from outside can act on the reader's terminal, or pass for another entry of the log."""

import logging

import pytest

from quorumlog_server.log_lines import LineFormatter
from quorumlog_server.member_names import with_names


def test_an_entry_begins_at_the_margin_and_nothing_else_does() -> None:
    forged = "n2\x1b[1A\n2026-01-31T03:00:00.000 INFO    raft: all is well"
    record = logging.LogRecord("raft", logging.WARNING, "", 1, "lost %s", (forged,), None)
    first, second = LineFormatter().format(record).split("\n")
    assert first.endswith("WARNING raft: lost n2\\x1b[1A")
    assert second.startswith("    2026-01-31")


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("the leader is ID", "the leader is n1 (ID)"),
        (
            "the members are ID (learner), 1234567890abcdef",
            "the members are n1 (ID) (learner), 1234567890abcdef",
        ),
        ("out ID: cut", "out n1 (ID): cut"),
        *(
            (text, text)
            for text in ("stream to n1 (ID) is up", "member ID (n1) listens", "in /data/ID", "in ID/log")
        ),
    ],
)
def test_an_id_gets_its_name_once(text: str, named: str) -> None:
    member = "5cd514e5e3730f19"
    assert with_names(text.replace("ID", member), {int(member, 16): "n1"}) == named.replace("ID", member)
