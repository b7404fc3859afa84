"""The barrier rows of a workflow's steps: how a row names its step, and how a barrier lists them.

A row is found by the position of its step. After a restore, the workflow may have another step there: a
deploy has added one, or it takes another path. So a row also has a *tag*, a hash of its step's name and data.
Asked to list the rows from before the restore, a barrier refuses the call with that list, and does nothing
else. The worker decides what follows (`workflows/execution/lost_steps.py`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Final, NamedTuple

STEP_PARAMETER: Final = "quorumlog_step"
"""The label of the step that makes a call: its tag, a colon, and a short name for operators."""
LIST_PARAMETER: Final = "quorumlog_list_before"
LIST_FIELD: Final = "list_before_unix_s"
"""List the rows that are older than this Unix time. If there are none, the call proceeds."""
ONLY_LIST_PARAMETER: Final = "quorumlog_only_list"
"""1 if it must not proceed even then."""

ROWS_MAX: Final = 500
"""A list has the rows of the call's own step, then the newest of its generation, then those of later ones."""

_TAG_CHARACTERS: Final = 8
_LABEL: Final = re.compile(r"([0-9a-f]{8})(?::([\w.-]{0,24}))?", re.ASCII)
_LISTED: Final = "steps from before the restore:"
_GENERATION: Final = re.compile(r"g\d+-|")


class StepRow(NamedTuple):
    """What a barrier has recorded of one step."""

    state: str
    """Either "done", "refused" or "undone"."""
    tag: str
    """Empty if the row has none."""
    name: str
    branch_id: str


def label_of(kind: str, name: str, digest: str) -> str:
    """Return the label of a step. Rows keep it for months, so the rule is fixed."""
    tag = sha256(f"{kind} {name} {digest}".encode(errors="replace")).hexdigest()[:_TAG_CHARACTERS]
    short_name = re.sub(r"[^\w.-]", "", name.rstrip("/").rpartition("/")[2], flags=re.ASCII)
    return f"{tag}:{short_name[:24]}"


def check_label(label: str) -> str:
    if label and not _LABEL.fullmatch(label):
        raise ValueError(f"{STEP_PARAMETER} is not the label of a step")
    return label


def labelled(trans_type: str, label: str, room: int) -> str:
    """Return the first `room` characters of the column `trans_type`. The tag is whole, or left out."""
    before_tag = room - _TAG_CHARACTERS - 1
    return (f"{trans_type[:before_tag]}:{label}" if label and before_tag >= 0 else trans_type)[:room]


def label_in(column: str) -> tuple[str, str]:
    """Return the tag and the name in the column `trans_type`; "" for what it lacks."""
    found = _LABEL.match(column.partition(":")[2])
    return (found[1], found[2] or "") if found else ("", "")


def generation_prefix(branch_id: str) -> str:
    """Return how the ids begin that a workflow uses until it next continues as new; "" in its first run."""
    return found[0] if (found := _GENERATION.match(branch_id)) else ""


def generation_of(branch_id: str) -> int:
    """Return how often the workflow had continued as new before this step."""
    return int(generation_prefix(branch_id).strip("g-") or 0)


def listing(rows: Iterable[StepRow]) -> str:
    """Return the message of a refusal that lists rows."""
    return " ".join((_LISTED, *map(",".join, rows)))


def listed_in(message: str) -> list[StepRow]:
    """Return the rows that the message of a refusal lists."""
    words = (word.split(",", 3) for word in message.partition(_LISTED)[2].split())
    return [StepRow(*fields) for fields in words if len(fields) == len(StepRow._fields)]
