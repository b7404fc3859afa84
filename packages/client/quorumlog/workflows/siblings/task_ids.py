"""Finds the string that identifies a task, such as `name` in `one(name)`. It is unrelated to step ids.

If a replay gives a step the URL of a sibling, the task id shows whether the whole task has moved, or a pool
has supplied the URL. The journal stores a hash of the id, so only one argument can qualify: in
`one(host, pw)`, nothing marks the second as a credential.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from ..._protocol.redaction import is_secret_name
from ..digests import Digest
from .fingerprints import Input, JournalValues, Kind, Value, inputs_of, values_of

_PLAIN: Final = re.compile(r"[\w ./@-]+")
"""Matches no URL or connection string."""


def task_id_at(digest: Digest, number: int) -> Value | None:
    """Return one of a step's inputs as a task id; None unless it is a plain string."""
    value = inputs_of(digest).get(number, Input()).value
    return Value(Kind.TASK_ID, number, (), value) if type(value) is str and _PLAIN.fullmatch(value) else None


def find_task_id(digest: Digest, differing: Collection[int], journal: JournalValues) -> Value | None:
    """Return the first string argument of a step's task, if its hash may be stored.

    `differing` are the inputs in which the step differs from a sibling. None of them may precede the id.
    """
    for position, (name, value) in enumerate(digest.task_arguments, 1):
        if type(value) is str or -position in differing:
            found = task_id_at(digest, -position)
            if found is None or found in journal:
                return found
            return None if is_secret_name(name) or _is_in_credential(found, digest, differing) else found
    return None


def _is_in_credential(task_id: Value, digest: Digest, inputs: Collection[int]) -> bool:
    word = re.compile(rf"(?<!\w){re.escape(task_id.text)}(?!\w)")
    return any(word.search(each.text) for each in values_of(digest, inputs) if each.kind is Kind.PRIVATE)
