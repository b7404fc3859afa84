"""Validation and encoding of requests that start a workflow or send it a message."""

import json
import logging
import re
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from ..._protocol import fingerprints
from ..._protocol.commands import read_tags, shape_bytes_max
from ..._protocol.errors import BadRequest
from ..._protocol.fields import Fields
from ...errors import Rejected
from ...values import NotStorable, message_shape, parameters_of, to_json
from ..options import Limits
from ..serialization.arguments import (
    check_name,
    encode_arguments,
    hashes_of_start,
    untyped,
)

_GID: Final = re.compile(r"(?!\.\.?$)\S{1,128}")

logger = logging.getLogger("quorumlog.workflows")


class Call(NamedTuple):
    """A request to start a workflow."""

    gid: str
    name: str
    function: Callable[..., Any]
    """The function whose signature and annotations describe the arguments."""
    arguments: str
    limits: Limits = Limits()
    fingerprint_hash: str = ""
    tags: tuple[str, ...] = ()

    @classmethod
    def of(
        cls, function: str | Callable[..., Any], gid: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Call:
        """Validate and encode a start. Raises TypeError if the function does not accept the arguments,
        ValueError for invalid tags, and Rejected for an invalid id.

        The keywords `fingerprint` and `tags` are passed to the function if it may accept them, which is
        assumed when only its name is known. Use `workflow_tags` to set tags in that case.
        """
        check_gid(gid)
        name, function = (function, untyped) if isinstance(function, str) else (function.__name__, function)
        parameters, keywords, digest = parameters_of(function), dict(kwargs), ""
        if "fingerprint" not in parameters.names and not parameters.var_keyword:
            # Hashing the name too ensures that no caller receives another function's result.
            digest = fingerprints.hash_fingerprint(f"{gid} {name}", keywords.pop("fingerprint", None))
        tags = [] if "workflow_tags" in parameters.names else _as_list(keywords.pop("workflow_tags", None))
        if "tags" not in parameters.names and not parameters.var_keyword:
            tags += _as_list(keywords.pop("tags", None))
        arguments = encode_arguments(function, args, keywords)
        return cls(gid, name, function, arguments, fingerprint_hash=digest, tags=_validate_tags(tags))

    def fields(self) -> dict[str, Any]:
        """Return the request fields that describe the workflow to start."""
        return {
            "function": self.name,
            "arguments": self.arguments,
            **hashes_of_start(str(self.gid), self.name, self.function, self.arguments),
            **({fingerprints.FIELD: self.fingerprint_hash} if self.fingerprint_hash else {}),
            **({"tags": [*self.tags]} if self.tags else {}),
        }


def _as_list(tags: Iterable[str] | None) -> list[str]:
    return [tags] if isinstance(tags, str) else [*(tags or ())]


def _validate_tags(tags: list[str]) -> tuple[str, ...]:
    """Validate tags here, since an invalid start would stay in an outbox. Raises ValueError."""
    try:
        return read_tags(Fields({"tags": tags}, "")) if tags else ()
    except BadRequest as error:
        raise ValueError(str(error)) from None


def check_gid(gid: str) -> None:
    """Raise Rejected for an invalid id, which could otherwise fail a whole batch."""
    if not _GID.fullmatch(str(gid)) or not str(gid).isprintable():
        raise Rejected(
            repr(gid)[:200], "gid must be 1 to 128 printable characters without white space, and not . or .."
        )


def event_fields(name: str, value: Any) -> dict[str, str]:
    """Encode an event, or raise NotStorable.

    If the value can be read without `returns=`, model fields are stored by name rather than by alias.
    """
    try:
        data = to_json(value, "an event", Any)
    except NotStorable:
        data = to_json(value, "an event")
    return {"event": name, **_with_shape(value, data)}


def message_fields(name: str, value: Any, message_id: str | None) -> dict[str, str]:
    """Encode a message. Without an id, a random one still makes the library's own retries idempotent."""
    message_id = secrets.token_hex(12) if message_id is None else message_id
    check_name(name, "the name of a message")
    check_name(message_id, "the id of a message")
    return {"name": name, "message_id": message_id, **_with_shape(value, to_json(value, "a message"))}


def _with_shape(value: Any, data: str) -> dict[str, str]:
    """Return the fields for a value's JSON and its shape. The shape is never a reason to refuse a value."""
    shape = ""
    with suppress(RecursionError, ValueError):  # a part that is not sent may lead anywhere
        shape = json.dumps(found, separators=(",", ":")) if (found := message_shape(value)) else ""
    if len(shape) > shape_bytes_max(data):
        logger.warning("a value is sent as plain JSON: its unset fields and zones take %d bytes", len(shape))
        shape = ""
    return {"data": data, "shape": shape} if shape else {"data": data}
