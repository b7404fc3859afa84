"""Which members keep the coordinator from writing journals, or their newest format."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from coordinator.errors import Unavailable
from kvstore.errors import SERVER_STOPPED
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.tasks.publication import JOURNAL_FORMAT
from quorumlog._protocol.entries import FORMAT, FORMAT_CALLS, FORMAT_STEPS
from quorumlog_server.member.backend import journal_format, outdated_members


def test_only_current_members_count_that_have_published_without_journals() -> None:
    published = {
        1: PublishRequest(name="upgraded", knows_journals=True),
        2: PublishRequest(name="old"),
        3: PublishRequest(name="removed"),
    }
    node, store = SimpleNamespace(members={1, 2, 4}), SimpleNamespace(published_members=lambda: published)
    assert outdated_members(node, store) == ["old"]


@pytest.mark.parametrize("ask", [outdated_members, journal_format])
def test_a_request_that_meets_a_closed_store_may_be_retried_elsewhere(ask) -> None:
    def closed():
        raise SERVER_STOPPED.error()

    with pytest.raises(Unavailable, match="server stopped") as caught:
        ask(SimpleNamespace(members={1}), SimpleNamespace(published_members=closed))
    assert caught.value.applied == "no"


def test_a_member_publishes_the_format_of_the_protocol() -> None:
    """The store does not import the protocol, so it has a constant of its own."""
    assert JOURNAL_FORMAT == FORMAT


@pytest.mark.parametrize(
    ("formats", "expected"),
    [
        pytest.param({1: FORMAT_CALLS, 2: FORMAT_CALLS, 3: FORMAT_CALLS}, FORMAT_CALLS, id="all upgraded"),
        pytest.param({1: FORMAT_CALLS, 2: None, 3: FORMAT_CALLS}, FORMAT_STEPS, id="one of release 0.4.0"),
        pytest.param({1: FORMAT, 2: FORMAT + 1, 3: FORMAT + 1}, FORMAT, id="two of a later release"),
        pytest.param({1: FORMAT_CALLS, 4: None}, FORMAT_CALLS, id="an old one was removed"),
        pytest.param({}, FORMAT, id="none has published"),
    ],
)
def test_the_format_is_the_oldest_that_a_current_member_has_published(formats, expected: int) -> None:
    published = {
        member_id: PublishRequest(knows_journals=True, journal_format=each)
        for member_id, each in formats.items()
    }
    node, store = SimpleNamespace(members={1, 2, 3}), SimpleNamespace(published_members=lambda: published)
    assert journal_format(node, store) == expected
