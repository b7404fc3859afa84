"""Signing and verification of calls to participants, as specified in docs/reference/signed-calls.md.

Standard Webhooks signs an id, a timestamp and the body, but a call's meaning is in its URL: the transaction,
branch and operation are query parameters, and the path selects the work. The id therefore consists of two
digests, which the receiver recomputes from the request:

    call_<digest of the method and all query parameters>_<digest of the path>

The path has its own digest because a proxy may rewrite it. All attempts of a call have the same id.
That is why a saga's compensation says in a header that its action is done, and not in its query. The header
holds a second signature of the call, for the id with the prefix `done_`.

All code that acts on a query checks `needs_verification` first, so a service with a secret in its environment
cannot skip verification by accident.
"""

import logging
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from ..errors import NotVerified
from . import redeliveries, webhooks

SECRET_VARIABLE: Final = "QUORUMLOG_SIGNING_SECRET"  # noqa: S105 - the name of the variable
MODE_VARIABLE: Final = "QUORUMLOG_SIGNING_MODE"
PREFIX_VARIABLE: Final = "QUORUMLOG_SIGNING_PATH_PREFIX"

KEY_BYTES_MIN: Final = 24
"""The Standard Webhooks minimum. Anyone who captures a call can try to guess the key offline."""
SECRETS_MAX: Final = 8
"""The most secrets in use at a time. A rotation needs two, and each adds a signature to every call."""

_DONE_PREFIX: Final = "done_"

type Secrets = str | Sequence[str] | None
"""One or more secrets, as a list or separated by commas or whitespace. None means the environment variable,
if it is set."""

type Keys = tuple[bytes, ...]
"""Decoded secrets. If there are none, calls are neither signed nor verified."""

logger = logging.getLogger("quorumlog.signing")


class VerifiedQuery(dict[str, Any]):
    """The query parameters of a verified call. A repeated parameter maps to a list of values."""


# Secrets ----------------------------------------------------------------------------------------------------


@lru_cache(maxsize=16)
def parse_secrets(text: str) -> Keys:
    """Decode one or more secrets, skipping comments. Raises ValueError without quoting any secret."""
    secrets = re.sub(r"#.*|,", " ", text).split()
    if not 1 <= len(secrets) <= SECRETS_MAX:
        raise ValueError(f"it must have 1 to {SECRETS_MAX} secrets, but has {len(secrets)}")
    keys = tuple(map(webhooks.key_of, secrets))
    if min(map(len, keys)) < KEY_BYTES_MIN:
        raise ValueError(f"a secret must have at least {KEY_BYTES_MIN} random bytes")
    return keys


def configured_keys(secrets: Secrets) -> Keys:
    """Return the keys for a `signing_secret` argument. Raises ValueError if it is invalid or empty."""
    source = "signing_secret"
    if secrets is None:
        source, secrets = SECRET_VARIABLE, os.environ.get(SECRET_VARIABLE)
        if secrets is None:
            return ()
    try:
        return parse_secrets(secrets if isinstance(secrets, str) else "\n".join(secrets))
    except TypeError:
        raise ValueError(f"{source} must be a string, or a list of strings") from None
    except ValueError as error:
        raise ValueError(f"{source} is invalid: {error}") from None


def _required_keys(secrets: Secrets) -> Keys:
    if keys := configured_keys(secrets):
        return keys
    raise ValueError(f"there is no signing secret: pass signing_secret, or set {SECRET_VARIABLE}")


# Sending ----------------------------------------------------------------------------------------------------


def sign_call(method: str, url: str, body: bytes, *, signing_secret: Secrets = None) -> dict[str, str]:
    """Return the headers that sign a call to a participant, for a request that you send yourself.

    The signature is valid for five minutes, so sign each attempt separately.

    Args:
        method: The HTTP method, such as "POST".
        url: The URL as it is sent, with all query parameters. The scheme and host are optional.
        body: The body, exactly as it is sent.
        signing_secret: One or more secrets. Defaults to the environment variable QUORUMLOG_SIGNING_SECRET.

    Raises:
        ValueError: There is no secret, or one is malformed.
    """
    return signature_headers(_required_keys(signing_secret), method, url, {}, body)


def signature_headers(
    keys: Keys, method: str, url: str, params: Mapping[str, str], body: bytes, *, is_action_done: bool = False
) -> dict[str, str]:
    """Return the headers that sign a request to `url`, with `params` added, or {} without keys."""
    if not keys:
        return {}
    parts = urlsplit(url)
    pairs = [*parse_qsl(parts.query, keep_blank_values=True), *params.items()]
    call_id = f"call_{_query_digest(method, pairs)}_{_path_digest(unquote(parts.path))}"
    headers = webhooks.sign(keys, call_id, body, now := time.time())
    if is_action_done:
        done = webhooks.sign(keys, _DONE_PREFIX + call_id, body, now)
        headers[redeliveries.ACTION_DONE_HEADER] = done["webhook-signature"]
    return headers


def _query_digest(method: str, pairs: Iterable[tuple[str, str]]) -> str:
    """Hash a method and a query. Repeated names keep their order: frameworks take the first or the last."""
    ordered = sorted(pairs, key=lambda pair: pair[0])
    return _digest([method.upper(), *(text for pair in ordered for text in pair)])


def _path_digest(path: str) -> str:
    return _digest(_segments(path))


def _segments(path: str) -> list[str]:
    """Split a path. Extra slashes are ignored, because frameworks and proxies add and remove them."""
    return [*filter(None, path.split("/"))]


def _digest(texts: Iterable[str]) -> str:
    """Hash the texts as netstrings, so that no other list has the same digest."""
    fields = (text.encode(errors="surrogatepass") for text in texts)
    return sha256(b"".join(b"%d:%b," % (len(field), field) for field in fields)).hexdigest()


# Receiving --------------------------------------------------------------------------------------------------


def verify_call(
    method: str,
    path: str,
    query: Mapping[str, Any],
    headers: Mapping[str, str],
    body: bytes,
    *,
    signing_secret: Secrets = None,
    root_path: str | None = None,
) -> Mapping[str, Any]:
    """Verify the signature of a call, in a request handler that does not use this library's decorators.

        query = verify_call(request.method, request.path, request.args, request.headers, request.get_data())
        Barrier.from_query(query).call(connect, work)

    Args:
        method: The HTTP method of the request.
        path: The percent-decoded path, without the query.
        query: All query parameters: your framework's mapping, or the result of `urllib.parse.parse_qs`
            with `keep_blank_values=True`.
        headers: The request headers.
        body: The request body, exactly as it arrived.
        signing_secret: One or more secrets. Defaults to the environment variable QUORUMLOG_SIGNING_SECRET.
        root_path: The application's root path, which its server prepends to the path of a direct call, or ""
            if there is none. Defaults to the environment variable QUORUMLOG_SIGNING_PATH_PREFIX.

    Returns:
        The query, marked as verified. While QUORUMLOG_SIGNING_SECRET is set, `Barrier.from_query` and
        `xa_branch` accept only verified queries.

    Raises:
        NotVerified: The signature is missing, wrong or too old, or this service has no valid secret. Respond
            with 401 and the message.
    """
    try:
        keys = _required_keys(signing_secret)
    except ValueError as error:
        raise NotVerified(f"this service cannot verify calls: {error}") from None
    if isinstance(query, VerifiedQuery):
        return query
    try:
        call_id = webhooks.verify(keys, headers, body, now := time.time())
        _check_id(call_id, method, path, root_path, _pairs(query))
        _check_action_done(keys, call_id, headers, body, now)
    except NotVerified as error:
        reject(query, str(error))
    return VerifiedQuery(_as_dict(with_header_parameters(query, headers)))


def with_header_parameters(query: Mapping[str, Any], headers: Mapping[str, str]) -> Mapping[str, Any]:
    """Return the query plus the parameters that a signed call sends in a header, without verifying it."""
    extra = redeliveries.header_parameters(headers)
    return _as_dict(query) | extra if extra else query


def reject(query: Mapping[str, Any], reason: str) -> VerifiedQuery:
    """Raise NotVerified. In warn mode, used while rolling out signing, log the reason and accept the call."""
    if os.environ.get(MODE_VARIABLE, "").strip() != "warn":
        raise NotVerified(reason) from None
    logger.warning("accepted a call only because %s is warn: %s", MODE_VARIABLE, reason)
    return VerifiedQuery(_as_dict(query))


def _check_id(
    call_id: str, method: str, path: str, root_path: str | None, pairs: Iterable[tuple[str, str]]
) -> None:
    """Raise NotVerified unless a signed id belongs to this request."""
    signed_query, _, signed_path = call_id.rpartition("_")
    if signed_query != f"call_{_query_digest(method, pairs)}":
        raise NotVerified("the call was signed for another method or other query parameters")
    prefix = os.environ.get(PREFIX_VARIABLE, "").strip()
    if prefix != "*" and signed_path not in map(_path_digest, _sent_paths(path, root_path, prefix)):
        raise NotVerified(
            f"the call was signed for another path. If this service has a root path, or a proxy rewrites"
            f" paths, set {PREFIX_VARIABLE} in its environment"
        )


def _check_action_done(keys: Keys, call_id: str, headers: Mapping[str, str], body: bytes, now: float) -> None:
    """Raise NotVerified if a call says that its action is done, but its sender has not signed that."""
    lowercased = {name.lower(): value for name, value in headers.items()}
    if (signatures := lowercased.get(redeliveries.ACTION_DONE_HEADER)) is not None:
        done = {"webhook-id": _DONE_PREFIX + call_id, "webhook-signature": signatures}
        try:
            webhooks.verify(keys, lowercased | done, body, now)
        except NotVerified:
            raise NotVerified(f"the call was signed without {redeliveries.ACTION_DONE_HEADER}") from None


def _sent_paths(path: str, root_path: str | None, prefix: str) -> Iterator[str]:
    """Yield the paths that a sender may have called, directly or through a proxy that removes `prefix`.

    A root path alone is not enough to accept a shorter path, since it may also identify an application
    mounted alongside others with the same routes.
    """
    yield path
    yield f"{prefix}/{path}"
    start, received = _segments(prefix), _segments(path)
    root = start if root_path is None else _segments(root_path)
    if start == root[: len(start)] == received[: len(start)]:
        yield "/".join(received[len(start) :])


def needs_verification(query: Mapping[str, Any], secrets: Secrets = None) -> bool:
    """Return whether this service has a secret, valid or not, and has not verified `query`.

    The environment is read for each call, since a service may load it after its views are defined.
    """
    return (secrets is not None or SECRET_VARIABLE in os.environ) and not isinstance(query, VerifiedQuery)


def _pairs(query: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield every parameter of any framework's mapping. In some frameworks, `items` skips repeats."""
    items = getattr(query, "multi_items", None) or getattr(query, "lists", None) or query.items
    for name, values in items():
        yield from ((name, value) for value in ([values] if isinstance(values, str) else values))


def _as_dict(query: Mapping[str, Any]) -> dict[str, Any]:
    values: dict[str, list[str]] = {}
    for name, value in _pairs(query):
        values.setdefault(name, []).append(value)
    return {name: texts[0] if len(texts) == 1 else texts for name, texts in values.items()}
