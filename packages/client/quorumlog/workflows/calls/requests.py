"""The requests to start a workflow and to send it a message, validated and encoded."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from ..._protocol import fingerprints
from ...errors import (
    Rejected,
)
from ...values import parameters_of, to_json
from ..options import Limits
from ..serialization.arguments import (
    check_name,
    encode_arguments,
    hashes_of_start,
    untyped,
)

_GID: Final = re.compile(r"(?!\.\.?$)\S{1,128}")


class Call(NamedTuple):
    """A request to start a workflow."""

    gid: str
    name: str
    function: Callable[..., Any]
    """Its signature and annotations describe the arguments."""
    arguments: str
    limits: Limits = Limits()
    fingerprint_hash: str = ""

    @classmethod
    def of(
        cls, function: str | Callable[..., Any], gid: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Call:
        """Raises TypeError if the function does not accept the arguments, and Rejected for an invalid id.

        The keyword `fingerprint` is an argument of the function if that may accept it.
        """
        check_gid(gid)
        name, function = (function, untyped) if isinstance(function, str) else (function.__name__, function)
        parameters, named, stated = parameters_of(function), dict(kwargs), ""
        if "fingerprint" not in parameters.names and not parameters.more_named:
            # With the name in the hash, no caller gets the result of another function.
            stated = fingerprints.hash_fingerprint(f"{gid} {name}", named.pop("fingerprint", None))
        return cls(gid, name, function, encode_arguments(function, args, named), fingerprint_hash=stated)

    def fields(self) -> dict[str, str]:
        """Return the fields of a request that say what to start."""
        return {
            "function": self.name,
            "arguments": self.arguments,
            **hashes_of_start(str(self.gid), self.name, self.function, self.arguments),
            **({fingerprints.FIELD: self.fingerprint_hash} if self.fingerprint_hash else {}),
        }


def check_gid(gid: str) -> None:
    """Raise Rejected for an invalid id. It could spoil a whole batch."""
    if not _GID.fullmatch(str(gid)) or not str(gid).isprintable():
        raise Rejected(
            repr(gid)[:200], "gid must be 1 to 128 printable characters without white space, and not . or .."
        )


def message_fields(name: str, value: Any, message_id: str | None) -> dict[str, str]:
    """Encode a message. Without an id, a random one still makes the library's own retries idempotent."""
    message_id = secrets.token_hex(12) if message_id is None else message_id
    check_name(name, "the name of a message")
    check_name(message_id, "the id of a message")
    return {"name": name, "message_id": message_id, "data": to_json(value, "a message")}
