"""The payload of a call: text, which is usually JSON, or bytes, such as a protobuf message.

In requests to the coordinator, bytes are encoded as `{"base64": "CAM="}` instead of a string. A text-only
release rejects this form, whereas it would silently ignore an extra field.
"""

from base64 import b64decode, b64encode

from .errors import BadRequest
from .fields import Fields

type Payload = str | bytes


def as_bytes(payload: Payload) -> bytes:
    """Return a payload as it is sent. DTM's workflows keep binary data as text, with `surrogateescape`."""
    return payload.encode("utf-8", "surrogateescape") if isinstance(payload, str) else payload


def as_text(payload: Payload) -> str:
    return payload if isinstance(payload, str) else b64encode(payload).decode()


def write_payload(payload: Payload) -> str | dict[str, str]:
    """Return the JSON value for a payload in a request."""
    return payload if isinstance(payload, str) else {"base64": as_text(payload)}


def read_payload(value: object, where: str) -> Payload:
    """Invert `write_payload`, reading null as "". Raises BadRequest, naming the value `where`."""
    if isinstance(value, str):
        return value
    if not (isinstance(value, dict) and value.keys() == {"base64"}):
        return Fields({where: value}, "").text(where)
    try:
        return b64decode(value["base64"], validate=True)
    except TypeError, ValueError:
        raise BadRequest(f"{where}.base64 must be a string in base64") from None
