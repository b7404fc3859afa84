"""Interprets a participant's response.

The status normally decides, and 2xx means success. But DTM's clients may respond with 200 in every case, and
put the result in the body:

    body                                      sent by                                    meaning
    ----------------------------------------  -----------------------------------------  --------------------
    {"dtm_result": "FAILURE"}, or "ONGOING"   the clients for Java, C#, PHP, Node and    refused, in progress
                                              Python, and early ones for Go
    the same inside another object            frameworks that wrap every response        the same
    {"dtm_result": "no database connection"}  clients that put any error there           unknown
    FAILURE or ONGOING as the first word      services without a client library          refused, in progress

Anywhere else, these words are data, perhaps a user's.
"""

from __future__ import annotations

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

_FIELD: Final = re.compile(r'"dtm_result"\s*:\s*"?(\w*)')
"""Matches at any depth, but not inside a string, where the quotes would be escaped."""
_FIRST_WORD: Final = re.compile(r'[\s\ufeff"]*(FAILURE|ONGOING)\b')


def result_in(text: str) -> str:
    """Return the result in the body of a 2xx response: SUCCESS, FAILURE, ONGOING, or else an unknown one."""
    found = _FIELD.search(text) or _FIRST_WORD.match(text)
    word = found[1].upper() if found else "SUCCESS"
    return "SUCCESS" if word == "NULL" else word


def verdict(status: int, text: str) -> str:
    """Return the result of a response: SUCCESS, FAILURE (refused), ONGOING, or else an unknown one."""
    if 200 <= status < 300:
        return result_in(text)
    return {409: "FAILURE", 425: "ONGOING"}.get(status, "")
