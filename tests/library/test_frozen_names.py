"""Stored hashes leave out credentials by a frozen list, whatever the masking of logs does.

The expected values are stored formats. If a test here fails, undo the change.
"""

import json
import re

import pytest

from quorumlog._protocol import frozen_names, redaction
from quorumlog._protocol.payload_digests import digests_of
from quorumlog.workflows.determinism import ambiguity, child_ids
from quorumlog.workflows.determinism.fingerprints import Inputs, JournalValues
from quorumlog.workflows.determinism.inputs import named_arguments
from quorumlog.workflows.migrations.digests import digest_of_call
from quorumlog.workflows.serialization.failures import failure_fields

FIELDS = {
    "iban": "DE1",
    "amount": 5,
    "api_key": "a",
    "row_key": "b",
    "max_tokens": 4096,
    "pin": 1234,
    "cardPin": 2345,
    "security_code": "737",
}
URLS = ["https://ann:a@files/1?sig=a&method=get&c2VjcmV0==&&", "https://files/@ann?", "ftp://u:p@ss@h"]


def test_the_list_never_changes() -> None:
    patterns = {name: value for name, value in vars(frozen_names).items() if isinstance(value, re.Pattern)}
    assert {name: (each.pattern, each.flags) for name, each in patterns.items()} == {
        "_SECRET_NAME": (
            r"auth(?!or(?!i[sz]))|cookie|credential|jwt|passw|passphrase|pwd|secret|session|signature|token"
            r"|(?<!idempotency.)key(?!word)|(\b|_)(creds?|pass|sig)(\b|_)",
            re.I | re.U,
        ),
        "_SECRET_KEY": (r"(api|access|private|signing|encryption|subscription|master).?key", re.I | re.U),
        "_ONE_TIME_NAME": (r"(\b|_)(nonce|otp|pin|cv[cv])(\b|_)", re.I | re.U),
    }


@pytest.fixture
def other_masking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redaction, "_SECRET_NAME", re.compile(f"{redaction._SECRET_NAME.pattern}|iban", re.I))
    monkeypatch.setattr(redaction, "MASK", "[hidden]")
    assert redaction.redact_json('{"iban": "DE1"}') == '{"iban": "[hidden]"}'


@pytest.mark.usefixtures("other_masking")
def test_the_masking_changes_no_digest_of_a_payload() -> None:
    payloads = json.dumps(FIELDS), json.dumps(URLS), "iban=DE1"
    digests = [digests_of("g", [("http://a/pay?iban=DE1&otp=1", each)]).payload for each in payloads]
    assert digests == ["88e24f3e", "55a00f47", "aff4ee6f"]
    assert child_ids.digest_of("paid", payloads[0]) == "83a1fe33"


class Account:
    def __init__(self) -> None:
        vars(self).update(FIELDS)


def pay(iban: str, fields: object, account: Account) -> None: ...


@pytest.mark.usefixtures("other_masking")
def test_the_masking_changes_no_hash_of_a_step() -> None:
    arguments = "DE1", FIELDS, Account()
    digest = digest_of_call("g", pay, arguments)
    inputs = Inputs(JournalValues("g", "[]"), pay, digest, named_arguments(pay, arguments))
    assert digest.text() == "3:505acc79:240962b5"
    assert (inputs.fingerprint.data, ambiguity._open(inputs).contents) == ("fd/jAgrW", "t2p++R7a")


@pytest.mark.usefixtures("other_masking")
def test_the_masking_takes_no_attribute_from_a_stored_error() -> None:
    error = ValueError("declined")
    vars(error).update(iban="DE1", detail="iban=DE1", api_key="a")
    details = json.loads(failure_fields(error)["details"])
    assert ([*details["values"]], [*details["lost"]]) == (["iban", "detail"], ["api_key"])
