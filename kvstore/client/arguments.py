"""Validates the client's arguments, and converts them for requests. Every error names the argument."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import ParamSpec, TypeAlias, TypeVar

StrOrBytes: TypeAlias = "str | bytes"
"""A key or a value. The store keeps bytes; text becomes UTF-8."""

Fields = ParamSpec("Fields")
Built = TypeVar("Built")

_ARGUMENTS = {"ID": "member_id", "isLearner": "is_learner", "peerURLs": "peer_urls", "targetID": "target_id"}
"""Fields of etcd's messages that have another name here."""


def to_bytes(name: str, value: StrOrBytes) -> bytes:
    """Convert a key or value to bytes. Raises TypeError, or ValueError for text that UTF-8 cannot encode,
    such as some file names."""
    if isinstance(value, bytes):
        return value
    if not isinstance(value, str):
        raise TypeError(f"{name} must be str or bytes, not {type(value).__name__}")
    try:
        return value.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{name} cannot be encoded as UTF-8: {error.reason}") from None


def to_urls(urls: str | Iterable[str]) -> Iterable[str]:
    """Return a list of URLs, given either several or a single one."""
    return [urls] if isinstance(urls, str) else urls


def check_seconds(name: str, value: float) -> None:
    if not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {type(value).__name__}")
    if not value > 0:
        raise ValueError(f"{name} must be larger than 0")


def build(make: Callable[Fields, Built], *args: Fields.args, **fields: Fields.kwargs) -> Built:
    """Return `make(**fields)`, a protobuf message. Its own errors do not say which field is wrong."""
    try:
        return make(*args, **fields)
    except (TypeError, ValueError):
        for name, value in fields.items():
            try:
                make(**{name: value})  # type: ignore[arg-type, call-arg]
            except (TypeError, ValueError) as error:
                raise type(error)(f"{_ARGUMENTS.get(name, name)}: {error}") from None
        raise
