"""The rule that reads a participant's answer."""

import json
import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog._protocol.answers import escape, verdict
from quorumlog.http import Reply

BODIES = {
    "SUCCESS": [
        "",
        '{"result": "failure"}',
        '{"dtm_result":"SUCCESS"}',
        '{"dtm_result": "success", "item": "POWER FAILURE lamp", "extras": {"dtm_result": "FAILURE"}}',
        '{"dtm_result": null, "data": 1}',
        '{"data": {"dtmResult": "SUCCESS"}}',
        json.dumps({"comment": '{"dtm_result": "no"}'}),
    ],
    "FAILURE": [
        '{"dtm_result": "FAILURE", "message": "sold out"}',
        '\ufeff{"dtm_result": "FAILURE: sold out"}',
        '{"extras": {"dtm_result": "SUCCESS"}, "dtm_result": "FAILURE"}',
        '{"dtmResult": "FAILURE", "dtm_result": null}',
        r'{"DtmResult": "FAILURE", "path": "C:\\users\\"}',
        '{"result": "FAILURE"}',
        "FAILURE",
        "FAILURE: sold out",
    ],
    "ONGOING": [r'{"message": "Bob \ud83d", "dtm_result" : "ONGOING"}', ' "ONGOING"\n'],
    "UNCLEAR": [
        '{"code": 0, "data": {"dtm_result": "FAILURE"}}',
        '{"extras": {"dtm_result": "failure"}}',
        '{"a": {"dtm_result": "SUCCESS"}, "b": {"dtm_result": "no connection"}}',
        '{"dtm_result": "failure"}',
        '{"dtm_result": "MySql connection timeout"}',
        '{"dtm_result": ""}',
        '{"dtm_result": false}',
        '{"dtm_result": null, "status": "FAILURE"}',
        '{"dtm_result": "SUCCESS", "dtmResult": "FAILURE"}',
        r'{"dtm_result": "\u0046AILURE"}',
        '{"result": "FAILURE is not an option"}',
        '{"result": "FAILURE", "build": 7}',
        '{"status": "ONGOING"}',
        "<result>FAILURE</result>",
        '["FAILURE"]',
        "[" * 5000 + "FAILURE",
    ],
}


@pytest.mark.parametrize(
    ("result", "body"), [(key, body) for key in BODIES for body in BODIES[key]], ids=lambda text: text[:60]
)
def test_the_body_of_a_2xx_response(result: str, body: str) -> None:
    assert verdict(200, body) == result


def test_a_compressed_body_is_no_success() -> None:
    assert [Reply(status, "?", is_compressed=True).verdict for status in (200, 409)] == ["UNCLEAR", "FAILURE"]


PIECES = ["FAILURE", "ONGOING", "dtm_result", "dtmResult", "DtmResult", "result", "tm_result", *'í\t\\":']
TEXTS = st.lists(st.sampled_from(PIECES), max_size=3).map("".join)


@given(st.recursive(TEXTS, lambda inner: st.dictionaries(TEXTS, inner, max_size=2), max_leaves=4))
@example({"ítm_result": {"dtm_result": "no", "DtmResult": "ONGOING"}, "dtmResult": "FAILURE"})
def test_escaped_data_is_unchanged_and_a_success_for_every_reader(data: object) -> None:
    text = escape(json.dumps(data))
    assert (json.loads(text), verdict(200, text)) == (data, "SUCCESS")
    assert not re.search("FAILURE|ONGOING|dtm_result", text), "DTM's clients look for these"
