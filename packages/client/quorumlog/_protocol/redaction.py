"""Redaction of credentials from human-readable output: listings, errors, logs and notices.

The library, the coordinator and the CLI share these rules. A credential may be a URL's user info, a query
value or a header value. URL paths are not secret, and neither are gRPC method URLs, whose query only names a
service.

These rules may change, so no stored hash may depend on them. Hashes use `frozen_names.py`.
"""

import html
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final
from urllib.parse import quote, unquote, unquote_plus
from uuid import UUID

from .frozen_names import is_credential_name, is_secret_name
from .grpc_calls import method_of

MASK: Final = "***"

_SECRET_NAME: Final = re.compile(
    r"auth(?!or(?!i[sz]))|cookie|credential|jwt|passw|passphrase|pwd|secret|session|signature|token"
    r"|(?<!idempotency.)key(?!word)|(\b|_)(creds?|pass|sig)(\b|_)",
    re.I,
)
"""Matches credential names, but not `author`, `credit` or `passenger`."""
_SECRET_CHARACTERS_MIN: Final = 4
"""The shortest secret to mask. Shorter values would match unrelated text."""
_PUBLIC_NAME: Final = re.compile(r"(\b|_)(?i:id)$|[a-z]I[dD]$|(?i:^(accept|content-|idempotency|trace))")
"""Matches ids and standard headers, whose values a refusal may quote and its caller may parse."""
_OTHER_CHARACTERS_MIN: Final = 16
"""Under any other name, a value counts as a credential if it is token-length, unlike a date or SKU."""

_CODE: Final = re.compile(
    r"""\b (?: (?:card|atm|sim|sms|user|new|old)? (?:cv[cvn]|ccv|csc|cav|pin|[ht]?otp) (?:s|code|number)?
             | (?: card | sec | security | verify | verification | auth | authori[sz]ation | authenticat[a-z]+
                 | access | login | recovery | backup | sms | [2m]fa | factor | one\ ?time ) \ ?codes?
             | card\ ?(?:verification|security) (?:\ ?(?:value|number|code))?$ | [2m]fa$
             | [a-z]*pass\ ?(?:words?|wd|codes?|phrase) | pwd | secret
           ) \b""",
    re.X,
)
"""Matches the words of a name for a *code*: a card's code, a PIN or a password, which may be a number.
Only whole words count, so `shipping` and `pinned` do not match."""
_ABOUT_CODE: Final = re.compile(
    r"\b(ids?|at|count|attempts|retries|tries|length|limit|ttl|timeout|expiry|expires( in)?|seconds|minutes"
    r"|days|check|result|status|type|method|channel|provider|version|url|(result|response|status) code)$"
)
"""Matches the words of a name that only describes a code, such as `pin_attempts` or `cvc_check`."""
_TOKEN: Final = re.compile(r"\b(pass|(?<!max )(?<!per )token|(api|access|private) ?key)$")
"""Matches the words of a name whose own number is secret, but not the numbers inside it, such as a price."""
_NAME_WORD: Final = re.compile(r"2(?i:fa)(?![a-z])|[A-Z]+s?(?![a-z])|[A-Z]?[a-z]+")
_NAME_CHARACTERS_MAX: Final = 200
"""Only the end of a longer name is searched for codes. That bounds the cost, and the cache of names."""
_LABEL: Final = re.compile(r"""(?<![\w%\[\]-])([\w%\[\]-]++)(?:=|\\?["']\s*:\s*|[:>]\s*(?=\d))""")
"""Matches what precedes a value in `cvv=a`, `"cvv": a`, `cvv: 1` or `<cvv>1`, but not in "pin: try again"."""
_LABELLED_VALUE: Final = re.compile(r"""\\?"[^"]*"?|'[^']*'?|[^\s&,;<"')}\]]+""")

_SECRET_NOUN: Final = re.compile(
    r"\b(auth|authori[sz]ation|cookie|cred(ential)?s?|jwt|key|secret id|session(id)?|sig(nature)?|value)$"
)
"""Matches the words of a name like a credential's under which even a number or an id is one."""
_CONTENT_WORDS: Final = (
    *("body", "content", "data", "doc", "document", "input", "obj", "object", "output", "payload", "prompt"),
    *("query", "response", "source", "sql", "statement", "stderr", "stdout", "text"),
)
_ANY_LABEL: Final = re.compile(r"""([\w-]+)["']?\s*[:=](?!\*\*\*)""")
"""Matches the name of each unmasked value in a string, as in a body, a header or a connection string."""
_AUTHORIZATION: Final = re.compile(r"\b(?:Basic|Bearer) \S")

_USER_INFO: Final = re.compile(r"(?<=://)[^/\s]*@")
_WORD: Final = re.compile(r'[^\s"<>`]+')
_PUNCTUATION: Final = ".,:;')]}\\"
_PUBLIC_PARAMETER: Final = "method"
"""The parameter that names the operation of a JSON-RPC call, as a path does."""
_to_json: Final = json.JSONEncoder(ensure_ascii=False).encode


def redact(text: str, secrets: Sequence[str] = ()) -> str:
    """Mask the credentials of all URLs in `text`, and any `secrets` (see `secrets_of`)."""
    for secret in secrets:
        text = text.replace(secret, MASK)
    return _WORD.sub(_redact_word, text) if "?" in text or "@" in text else text


def redact_fields(text: str, secrets: Sequence[str] = ()) -> str:
    """Like `redact`, but also mask codes that the text labels, as in `cvv=737` or in quoted JSON.

    This is only for what people read. A program gets the text of a refusal with its codes.
    """
    text, parts, position = redact(text, secrets), list[str](), 0
    while label := _LABEL.search(text, position):
        words = _words(unquote(label[1]))
        value = _LABELLED_VALUE.match(text, label.end()) if _is_code(words) or _TOKEN.search(words) else None
        parts.append(text[position : label.end()] + (MASK if value else ""))
        position = (value or label).end()
    return "".join(parts) + text[position:]


def redact_json(text: str, source: str = "") -> str:
    """Mask a JSON value for people to read: the strings under names of credentials, the strings and numbers
    under names of codes, and what `redact_fields` masks in other strings.

    `source` names the step or the event that the value comes from. Invalid JSON is masked as by
    `redact_fields`, or entirely if it has a field with such a name.
    """
    try:
        value = json.loads(text, parse_int=_Number, parse_float=_Number)
        words = _words(source)
        # The result of `send_otp` may be the code, but also "sent" or a receipt.
        is_code = _is_code(words) and not isinstance(value, dict) and any(map(str.isdigit, text))
        return _redact_value(value, words, is_secret=False, is_code=is_code)
    except ValueError, RecursionError:
        names = re.findall(r'"([^"]*)"\s*:', text)
        has_secret = any(_SECRET_NAME.search(name) or _is_code(_words(name)) for name in names)
        return MASK if has_secret else redact_fields(text)


class _Number(str):
    """A JSON number kept as source text, since a float would round it."""

    __slots__ = ()


def _redact_value(value: object, words: str, *, is_secret: bool, is_code: bool) -> str:
    """Return a value as masked JSON. `words` are those of its name."""
    if isinstance(value, _Number):
        return _to_json(MASK) if is_code or _TOKEN.search(words) else value
    if isinstance(value, str):
        return _to_json(MASK if (is_secret or is_code) and value else redact_fields(value))
    if isinstance(value, list):
        items = [_redact_value(item, words, is_secret=is_secret, is_code=is_code) for item in value]
        return "[" + ", ".join(items) + "]"
    if isinstance(value, dict):
        fields, outer = [], words.rpartition(" ")[2]
        for name, member in value.items():
            inner = _words(name)
            redacted = _redact_value(
                member,
                inner,
                is_secret=is_secret or bool(_SECRET_NAME.search(name)),
                is_code=_is_code(f"{outer} code" if inner == "code" else inner, is_inside_code=is_code),
            )
            fields.append(f"{_to_json(redact(name))}: {redacted}")
        return "{" + ", ".join(fields) + "}"
    return _to_json(value)


def _words(name: str) -> str:
    """Return the words of a name in lower case: "card cvv" for `cardCVV2` or `card_cvv`."""
    return " ".join(_NAME_WORD.findall(name[-_NAME_CHARACTERS_MAX:])).lower()


@lru_cache(1_024)
def _is_code(words: str, *, is_inside_code: bool = False) -> bool:
    return bool(is_inside_code or _CODE.search(words)) and not _ABOUT_CODE.search(words)


def reason_to_omit(name: str, value: object) -> str:
    """Return why an attribute of an error must not be stored: "credential", "content" or "link", or else "".

    A name that only resembles a credential's does not count for an id, a number or a date.
    """
    words, text = _words(name), str(value)
    last = words.rpartition(" ")[2]
    is_noun = (isinstance(value, str | UUID) and last != "id") or _SECRET_NOUN.search(words)
    if (is_noun and is_secret_name(name)) or _is_code(words) or _TOKEN.search(words):
        return "credential"
    if last in _CONTENT_WORDS or redact(text) != text:
        return "content" if last in _CONTENT_WORDS else "link"
    has_secret = _AUTHORIZATION.search(text) or any(map(is_credential_name, _ANY_LABEL.findall(text)))
    return "credential" if has_secret or redact_fields(text) != text else ""


def redact_url(url: str) -> str:
    """Return a URL with its user info and query values masked."""
    base, mark, query = _USER_INFO.sub(f"{MASK}@", url).partition("?")
    if query and method_of(url):
        return url
    return base + mark + "&".join(map(_redact_parameter, query.split("&"))) if query else base + mark


def secrets_of(headers: Mapping[str, str], urls: Iterable[str]) -> list[str]:
    """Return the credentials of requests, in the forms in which a response may quote them, longest first."""
    forms = {
        form
        for name, value in (*_header_values(headers), *_query_values(urls))
        if _is_credential(name, value)
        for form in (value, json.dumps(value)[1:-1], html.escape(value), quote(value, "", errors="replace"))
    }
    return sorted(forms, key=lambda form: (-len(form), form))


def _is_credential(name: str, value: str) -> bool:
    if _SECRET_NAME.search(name):
        return len(value) >= _SECRET_CHARACTERS_MIN
    return len(value) >= _OTHER_CHARACTERS_MIN and not _PUBLIC_NAME.search(name)


def _redact_word(match: re.Match[str]) -> str:
    word = match[0].rstrip(_PUNCTUATION)
    is_url = "/" in word.partition("?")[0]  # an error page may quote only the path and the query
    return redact_url(word) + match[0][len(word) :] if is_url else match[0]


def _redact_parameter(parameter: str) -> str:
    name, _, value = parameter.partition("=")
    if not value.strip("="):  # a key without a name, perhaps in base64
        return MASK if name else parameter
    return parameter if name == _PUBLIC_PARAMETER else f"{name}={MASK}"


def _header_values(headers: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each value, and its parts after the first, as in "Bearer TOKEN" or "session=ID"."""
    for name, value in headers.items():
        parts = (value.strip(), *value.split()[1:], *re.split(r"[\s;=,]", value.strip())[1:])
        yield from ((name, part) for part in parts)


def _query_values(urls: Iterable[str]) -> Iterator[tuple[str, str]]:
    for url in urls:
        if "?" not in url or method_of(url):
            continue
        for parameter in url.partition("?")[2].split("&"):
            name, _, value = parameter.partition("=")
            if parameter and name != _PUBLIC_PARAMETER:
                value = value if value.strip("=") else parameter
                yield from ((name, form) for form in (value, unquote(value), unquote_plus(value)))
