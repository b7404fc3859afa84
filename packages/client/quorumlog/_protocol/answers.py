"""Classification of participant responses, shared by the coordinator and the library.

Normally the status code decides, and 2xx means success. However, DTM's clients may always respond with 200
and put the result in the body, which DTM searches for the words FAILURE and ONGOING. A refusal wrapped by a
framework is indistinguishable from customer data, so a 2xx body is classified by the first matching rule:

    the body                                               means
    -----------------------------------------------------  ------------------------------------------------
    starts with the word FAILURE or ONGOING                refused or in progress, respectively
    has a top-level dtm_result, dtmResult or DtmResult     its first word; unclear unless that is SUCCESS,
    that is not null                                       FAILURE or ONGOING
    is {"result": "FAILURE"} or {"result": "ONGOING"}      refused or in progress, respectively
    has FAILURE or ONGOING anywhere else, or a nested      unclear
    result field that is not a success
    anything else                                          success

As in DTM, only the literal spelling counts, so `escape` makes any JSON read as a success, even to DTM.
"""

import json
import re
from typing import Final

BARRIER_HEADERS: Final = {"quorumlog-barrier": "1"}
"""Headers announcing that a participant has a barrier, which a workflow may query after a restore."""
COMPENSATED: Final = "too late, after compensate"
NO_RECORD: Final = "the barrier has no record of this action"
"""The barrier's refusal messages for an action that was compensated or whose row is missing."""
NEVER_CAME: Final = "never came"
"""The message of a check-back's 404 response: the call never arrived and may be retried."""
CONFLICT: Final = "conflicting decision"
"""Prefix of the 409 message for cancelling or rolling back a branch that is already confirmed or committed,
or vice versa. Retrying cannot help, so the transaction needs attention immediately."""
LOST_BRANCH: Final = "lost branch"
"""Prefix of the 409 message for confirming or committing a branch whose try or prepared transaction is
missing from the participant's database. The transaction needs attention immediately."""
DATABASE_FAILURE: Final = "the participant's database has failed"
"""Prefix of a 503 message when the delivered message is not at fault. A relay does not count the attempt."""
DATABASE_OUTAGE: Final = f"{DATABASE_FAILURE} before the work"
"""The prefix used if the work never started. A consumer then lets no message overtake the failed one."""

UNCLEAR: Final = "UNCLEAR"
"""The result of a 2xx response that could be a success or a refusal. A retry would probably get the same
response, so the transaction needs attention immediately."""
UNCLEAR_ADVICE: Final = 'an unclear answer (refuse with 409, or put "dtm_result": "SUCCESS" at its top level)'

_NAMES: Final = ("dtm_result", "dtmResult", "DtmResult")
_FIELD: Final = re.compile(rf'"(?:{"|".join(_NAMES)})"\s*:(?!\s*(?:null|"(?i:success))\b)')
"""Matches a non-success result field at any depth, except inside a string, where quotes are escaped."""
_FIRST_WORD: Final = re.compile(r'[\s\ufeff"]*(FAILURE|ONGOING)\b')
_WORD: Final = re.compile(r"(FAILURE|ONGOING|(?i:SUCCESS))\b")
_ESCAPE_SEQUENCE: Final = re.compile(r"\\.")
_ESCAPED: Final = {
    "FAILURE": r"\u0046AILURE",
    "ONGOING": r"\u004fNGOING",
    "tm_result": r"tm\u005fresult",
    "tmResult": r"tm\u0052esult",
}


def escape(text: str) -> str:
    """Return equivalent JSON that is classified as a success regardless of its content."""
    for word, escaped in _ESCAPED.items():
        text = text.replace(word, escaped)
    return text


def verdict(status: int, text: str | None) -> str:
    """Return the result of a response: SUCCESS, FAILURE (refused), ONGOING, UNCLEAR, or "" for an error.

    `text` is None if the body could not be read.
    """
    if 200 <= status < 300:
        return UNCLEAR if text is None else parse_result(text)
    return {409: "FAILURE", 425: "ONGOING"}.get(status, "")


def parse_result(text: str, *, field: str = "") -> str:
    """Return the result in the body of a 2xx response: SUCCESS, FAILURE, ONGOING or UNCLEAR.

    If the body is an envelope, `field` names the member that contains the result.
    """
    if first := _FIRST_WORD.match(text):
        return first[1]
    if not ("FAILURE" in text or "ONGOING" in text or _FIELD.search(text)):
        return "SUCCESS"
    try:
        content = json.loads(_ESCAPE_SEQUENCE.sub("?", text.removeprefix("\ufeff")))
        if field:
            return parse_result(json.dumps(content.get(field)))
    except ValueError, RecursionError:
        return UNCLEAR
    if not isinstance(content, dict):
        return UNCLEAR
    if content in ({"result": "FAILURE"}, {"result": "ONGOING"}):
        return str(content["result"])
    results = {_first_word(content[name]) for name in _NAMES if content.get(name) is not None}
    return results.pop() if len(results) == 1 else UNCLEAR


def _first_word(value: object) -> str:
    match = _WORD.match(value) if isinstance(value, str) else None
    return match[1].upper() if match else UNCLEAR
