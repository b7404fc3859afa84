"""No text from outside can act on the reader's terminal, or pass for another entry of the log."""

import logging

from quorumlog_server.log_lines import LineFormatter


def test_an_entry_begins_at_the_margin_and_nothing_else_does() -> None:
    forged = "n2\x1b[1A\n2026-01-31T03:00:00.000 INFO    raft: all is well"
    record = logging.LogRecord("raft", logging.WARNING, "", 1, "lost %s", (forged,), None)
    first, second = LineFormatter().format(record).split("\n")
    assert first.endswith("WARNING raft: lost n2\\x1b[1A")
    assert second.startswith("    2026-01-31")
