"""A received payload reaches a participant as it was sent, or smaller."""

import json
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.outbox.metadata import Metadata
from quorumlog.outbox.table import escape_non_ascii, request_body
from tests.library.outbox.scripted_broker import account, consume, record

__all__ = ["account"]

PIECES = [
    "д",
    "😀",
    "a",
    r"\\",
    "u0434",
    r"\u0434",
    r"\u0022",
    r"\ud83d",
    r"\ude00",
    r"\uD83D",
    r"\n",
    "\x7f",
]


@pytest.mark.slow
@given(st.lists(st.sampled_from(PIECES)))
def test_the_value_stays_and_the_text_does_not_grow(pieces):
    text = f'"{"".join(pieces)}"'
    sent = request_body(SimpleNamespace(id="m@account", payload=escape_non_ascii(text), metadata=Metadata()))
    assert json.loads(sent) == json.loads(text) and len(sent.encode()) <= len(text.encode())


async def test_a_participant_and_the_compensation_get_the_bytes_of_the_record(account, endpoints):
    bodies = ['{"a":  "да 中 😀 \\\\u0434"}', r'["\u0434\u0430"]']
    endpoints.answer = lambda request: (409 if request.path == "/pay" else 200, "")
    account.url = endpoints.url
    await consume(account, *(record(number, body=body.encode()) for number, body in enumerate(bodies)))
    assert endpoints.bodies("/pay") == endpoints.bodies("/cancel") == bodies
