"""Argument validation and conversion for the client. Every error names the offending argument."""

from collections.abc import Callable, Iterable

type StrOrBytes = str | bytes
"""A key or a value. The store holds bytes; text is encoded as UTF-8."""


_ARGUMENTS = {"ID": "member_id", "isLearner": "is_learner", "peerURLs": "peer_urls", "targetID": "target_id"}
"""Maps field names in etcd's messages to the client's argument names, where they differ."""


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
    """Normalize one URL or several to an iterable of URLs."""
    return [urls] if isinstance(urls, str) else urls


def check_seconds(name: str, value: float) -> None:
    if not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {type(value).__name__}")
    if not value > 0:
        raise ValueError(f"{name} must be greater than 0")


def build[**Fields, Built](
    make: Callable[Fields, Built], *args: Fields.args, **fields: Fields.kwargs
) -> Built:
    """Build a protobuf message with `make(**fields)`. Unlike protobuf's errors, ours name the bad field."""
    try:
        return make(*args, **fields)
    except TypeError, ValueError:
        for name, value in fields.items():
            try:
                make(**{name: value})  # type: ignore[arg-type, call-arg]
            except (TypeError, ValueError) as error:
                raise type(error)(f"{_ARGUMENTS.get(name, name)}: {error}") from None
        raise
