"""The rule by which the coordinator and the library read a participant's response.

The status normally decides, and 2xx means success. But DTM's clients may respond with 200 in every case, and
put the result in the body, where DTM looks for the words FAILURE and ONGOING anywhere. No reader can tell a
refusal that a framework has wrapped from a customer's data. So the first of these that fits a 2xx body holds:

    the body                                               means
    -----------------------------------------------------  ------------------------------------------------
    begins with the word FAILURE or ONGOING                that: refused, or in progress
    has a top-level dtm_result, dtmResult or DtmResult     its first word; unclear unless that is SUCCESS,
    that is not null                                       FAILURE or ONGOING
    is {"result": "FAILURE"} or {"result": "ONGOING"}      that
    has one of these two words anywhere else, or one of    unclear
    those fields deeper inside that is not a success
    any other                                              success

Only the literal spelling counts, as in DTM. So `escape` makes any JSON a success, also for DTM's coordinator.
"""

from __future__ import annotations

import json
import re
from typing import Final

BARRIER_HEADERS: Final = {"quorumlog-barrier": "1"}
"""With these, a participant says that it has a barrier, which a workflow may ask after a restore."""
COMPENSATED: Final = "too late, after compensate"
NO_RECORD: Final = "the barrier has no record of this action"
"""The messages with which a barrier refuses an action that was undone, or whose row is missing."""
NEVER_CAME: Final = "never came"
"""The message with which a check-back, with status 404, says that a call never arrived and may be retried."""
CONFLICT: Final = "conflicting decision"
"""How the message of a 409 begins if the branch was already confirmed or committed and is now to be cancelled
or rolled back, or the reverse. Retries cannot change that, so the transaction needs attention at once."""
LOST_BRANCH: Final = "lost branch"
"""How the message of a 409 begins if the branch is to be confirmed or committed, but the participant's
database lacks its try or its prepared transaction. That also needs attention at once."""
DATABASE_FAILURE: Final = "the participant's database has failed"
"""How the message of a 503 begins if that is not the fault of the message that was delivered. A relay does
not count such an attempt."""
DATABASE_OUTAGE: Final = f"{DATABASE_FAILURE} before the work"
"""How that message begins if the work has not begun. A consumer then lets no other message overtake it."""

UNCLEAR: Final = "UNCLEAR"
"""The result of a 2xx response that may be a success or a refusal. A retry is likely to get the same one, so
it needs attention at once."""
UNCLEAR_ADVICE: Final = 'an unclear answer (refuse with 409, or put "dtm_result": "SUCCESS" at its top level)'

_NAMES: Final = ("dtm_result", "dtmResult", "DtmResult")
_FIELD: Final = re.compile(rf'"(?:{"|".join(_NAMES)})"\s*:(?!\s*(?:null|"(?i:success))\b)')
"""Such a field that is not a success: at any depth, but not inside a string, whose quotes are escaped."""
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
    """Return equal JSON that reads as a success, whatever data it has."""
    for word, escaped in _ESCAPED.items():
        text = text.replace(word, escaped)
    return text


def verdict(status: int, text: str | None) -> str:
    """Return the result of a response: SUCCESS, FAILURE (refused), ONGOING, UNCLEAR, or "" for an error.

    `text` is None if the body could not be read.
    """
    if 200 <= status < 300:
        return UNCLEAR if text is None else result_in(text)
    return {409: "FAILURE", 425: "ONGOING"}.get(status, "")


def result_in(text: str, *, field: str = "") -> str:
    """Return the result in the body of a 2xx response: SUCCESS, FAILURE, ONGOING or UNCLEAR.

    If the body is an envelope, `field` names the part that has the answer.
    """
    if first := _FIRST_WORD.match(text):
        return first[1]
    if not ("FAILURE" in text or "ONGOING" in text or _FIELD.search(text)):
        return "SUCCESS"
    try:
        content = json.loads(_ESCAPE_SEQUENCE.sub("?", text.removeprefix("\ufeff")))
        if field:
            return result_in(json.dumps(content.get(field)))
    except (ValueError, RecursionError):
        return UNCLEAR
    if not isinstance(content, dict):
        return UNCLEAR
    if content in ({"result": "FAILURE"}, {"result": "ONGOING"}):
        return str(content["result"])
    results = {_first_word(content[name]) for name in _NAMES if content.get(name) is not None}
    return results.pop() if len(results) == 1 else UNCLEAR


def _first_word(value: object) -> str:
    found = _WORD.match(value) if isinstance(value, str) else None
    return found[1].upper() if found else UNCLEAR
