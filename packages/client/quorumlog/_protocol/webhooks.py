"""Standard Webhooks 1.0.0 signatures for calls to participants and notices to operators.

A signature is the HMAC-SHA256 of `ID.TIMESTAMP.BODY`. A message carries one signature per sender key and is
valid if the receiver has any of those keys, so keys can be rotated without an outage.
"""

import hmac
import re
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from typing import Final

from ..errors import NotVerified

TOLERANCE_S: Final = 300
"""The maximum skew between a timestamp and the receiver's clock, as in the official libraries."""

_SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - only the prefix
_HEADERS: Final = ("webhook-id", "webhook-timestamp", "webhook-signature")
_TIMESTAMP: Final = re.compile(r"[0-9]{1,18}")


def key_of(secret: str) -> bytes:
    """Decode a secret. Raises ValueError without quoting the secret."""
    try:
        return b64decode(secret.removeprefix(_SECRET_PREFIX), validate=True)
    except ValueError:
        raise ValueError(f"a secret must be {_SECRET_PREFIX} followed by base64") from None


def sign(keys: Sequence[bytes], message_id: str, body: bytes, unix_s: float) -> dict[str, str]:
    """Return the headers for one delivery attempt. The signature is omitted if there are no keys."""
    timestamp = str(int(unix_s))
    headers = {"webhook-id": message_id, "webhook-timestamp": timestamp}
    if keys:
        headers["webhook-signature"] = " ".join(_signature(key, message_id, timestamp, body) for key in keys)
    return headers


def verify(keys: Sequence[bytes], headers: Mapping[str, str], body: bytes, unix_s: float) -> str:
    """Return the id of a message recently signed with one of `keys`. Raises NotVerified."""
    lowercased = {name.lower(): value for name, value in headers.items()}
    message_id, timestamp, signatures = (lowercased.get(name, "") for name in _HEADERS)
    if not signatures:
        raise NotVerified(
            "the call is not signed: its sender has no signing secret, or a proxy has removed the"
            " webhook-signature header"
        )
    if not (message_id and (message_id + signatures).isascii() and _TIMESTAMP.fullmatch(timestamp)):
        raise NotVerified("the call's webhook-id, webhook-timestamp or webhook-signature is malformed")
    valid = [_signature(key, message_id, timestamp, body) for key in keys]
    if not any(
        hmac.compare_digest(received, expected) for received in signatures.split() for expected in valid
    ):
        raise NotVerified(
            "the call's signature is wrong: its sender and this service share no signing secret, or its body"
            " was modified in transit"
        )
    age_s = int(unix_s) - int(timestamp)
    if abs(age_s) > TOLERANCE_S:
        raise NotVerified(
            f"the call's timestamp is {abs(age_s)} s {'behind' if age_s > 0 else 'ahead of'} this service's"
            f" clock, and the limit is {TOLERANCE_S} s: clock skew, or a replay"
        )
    return message_id


def _signature(key: bytes, message_id: str, timestamp: str, body: bytes) -> str:
    digest = hmac.digest(key, f"{message_id}.{timestamp}.".encode() + body, "sha256")
    return f"v1,{b64encode(digest).decode()}"
