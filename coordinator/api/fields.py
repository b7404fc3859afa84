"""Parses JSON from strings, or from bytes in common file encodings."""

from coordinator.errors import BadRequest
from quorumlog._protocol import fields
from quorumlog._protocol.fields import Fields as Fields
from quorumlog._text.files import decoded


def parse(text: str | bytes, where: str) -> object:
    """Parse JSON. `where` names it in error messages."""
    return fields.parse(_text(text, where), where)


def parse_object(text: str | bytes, where: str) -> dict[str, object]:
    """Parse a JSON object. `where` names it in error messages."""
    return fields.parse_object(_text(text, where), where)


def _text(text: str | bytes, where: str) -> str:
    try:
        return decoded(text) if isinstance(text, bytes) else text
    except ValueError as error:
        raise BadRequest(f"{where} is not JSON: {error}") from None
