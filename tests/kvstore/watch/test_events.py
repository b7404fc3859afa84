"""The compiled code encodes an event to the same bytes as protobuf."""

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore import accelerated
from kvstore.mvcc.keys import EVENT, pack_header, pack_revision, put_event
from kvstore.watch.events import Event

NUMBERS = st.sampled_from([1, 2, 128, 2**63 - 1])
HEADERS = st.builds(pack_header, NUMBERS, NUMBERS, NUMBERS, st.sampled_from([0, 7, -1]))
VERSIONS = st.builds(lambda header, size: header + b"v" * size, HEADERS, st.sampled_from([0, 1, 120, 20_000]))


@pytest.mark.skipif(accelerated.routines is None, reason="the store's extension is not built")
@given(st.binary(min_size=1), VERSIONS, st.none() | VERSIONS)
def test_a_put_is_encoded_alike(key, stored, previous):
    event = Event(EVENT + pack_revision(5, 0), put_event(key, stored))
    with patch.object(accelerated, "routines", None):
        expected = event.encoded(lambda key, revision: previous)
    assert event.encoded(lambda key, revision: previous) == expected
