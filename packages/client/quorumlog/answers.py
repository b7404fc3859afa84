# The meaning of the text in the answer of a participant.
#
# The status says what happened: with 2xx the work is done. But DTM's clients may answer 200 in any case, and
# say the rest in the text:
#
#   text                                      from                                        meaning
#   ----------------------------------------  ------------------------------------------  --------------------
#   {"dtm_result": "FAILURE"}, or "ONGOING"   clients for Java, C#, PHP, Node, Python,    refused, or working
#                                             and the first ones for Go
#   the same inside of another object         frameworks that wrap every answer           the same
#   {"dtm_result": "no database connection"}  clients that put any error there            unclear
#   FAILURE or ONGOING as the first word      services without a client                   refused, or working
#
# Elsewhere these words are data, perhaps of a user.

from __future__ import annotations

import re
from typing import Final

NEVER_CAME: Final = "never came"
"""The message of a check-back, with status 404, if a call may be made now."""

_FIELD: Final = re.compile(r'"dtm_result"\s*:\s*"?(\w*)')
"""At any depth. Inside of a string its quotes would be escaped."""
_FIRST_WORD: Final = re.compile(r'[\s\ufeff"]*(FAILURE|ONGOING)\b')


def result_in(text: str) -> str:
    # Return what an answer with status 2xx says: SUCCESS, FAILURE, ONGOING, or anything else, which is
    # unclear.
    found = _FIELD.search(text) or _FIRST_WORD.match(text)
    word = found[1].upper() if found else "SUCCESS"
    return "SUCCESS" if word == "NULL" else word


def verdict(status: int, text: str) -> str:
    # Return what a whole answer says: SUCCESS, FAILURE, ONGOING, or anything else, which is unclear.
    if 200 <= status < 300:
        return result_in(text)
    return {409: "FAILURE", 425: "ONGOING"}.get(status, "")
