"""The availability table in docs/reference/replication.md: real processes must confirm each row."""

import pytest

from tests.process.availability import DOCUMENT, SHAPES, SIZE, Row, as_markdown, documented, find_rows
from tests.process.conftest import MakeCluster
from tests.support.cluster.links import FAULT_INJECTION


@pytest.mark.slow
@pytest.mark.ours
async def test_the_table_is_what_is_found(make_cluster: MakeCluster) -> None:
    """One cluster for all rows. It is repaired after each one."""
    expected = documented(DOCUMENT.read_text(encoding="utf-8"))
    cluster = make_cluster(size=SIZE, heartbeat_ms=50, election_ms=1200, extra_args=FAULT_INJECTION)
    cluster.start()
    await cluster.wait_healthy()
    found: list[Row] = []
    for shape in SHAPES:
        found += await find_rows(cluster, shape, expected)
    assert found == expected, f"docs/reference/replication.md says otherwise; found:\n{as_markdown(found)}"


def test_the_document_has_what_is_promised_in_each_row() -> None:
    """Rules that each row must satisfy. They catch a table that was changed together with a bug in the
    store."""
    rows = documented(DOCUMENT.read_text(encoding="utf-8"))
    assert len(rows) == sum(len(shape.places) for shape in SHAPES)
    for _, _, put, read, stale, change, status in rows:
        assert (put == "yes") == (read == "yes") == (change == "yes"), "all three need a majority"
        assert stale == "newest" or put != "yes", "who writes knows the newest"
        assert status == "yes"
