"""Labelling and listing of the barrier rows for a workflow's steps.

A row is keyed by its step's position. After a restore, a different step may occupy that position, because a
deploy added one or the workflow took another path. Each row therefore also has a *tag*, a hash of the step's
name and data. A worker can ask a barrier to list the rows from before the restore. The barrier then runs no
work, and returns the list in a refusal. The worker decides what to do (`workflows/execution/lost_steps.py`).
"""

import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Final, NamedTuple

STEP_PARAMETER: Final = "quorumlog_step"
"""The label of the step that makes a call: its tag, a colon, and a short name for operators."""
LIST_PARAMETER: Final = "quorumlog_list_before"
LIST_FIELD: Final = "list_before_unix_s"
"""Requests a list of the rows older than this Unix time. If there are none, the call proceeds."""
LOST_SINCE_FIELD: Final = "lost_since_unix_s"
"""The field with a Unix time no later than the backup. Everything older than that survived the restore."""
ONLY_LIST_PARAMETER: Final = "quorumlog_only_list"
"""Set to 1 if the call only requests the list, and must not run the step even if the list is empty."""

ROWS_MAX: Final = 500
"""The maximum length of a listing. The calling step's rows have priority, then the newest rows of its
generation, then those of later generations. A generation begins whenever the workflow continues as new."""

_TAG_CHARACTERS: Final = 8
_LABEL: Final = re.compile(r"([0-9a-f]{8})(?::([\w.-]{0,24}))?", re.ASCII)
_LISTED: Final = "steps from before the restore:"
_GENERATION: Final = re.compile(r"g\d+-|")


class StepRow(NamedTuple):
    """A barrier's record of one step."""

    state: str
    """Either "done", "refused" or "undone"."""
    tag: str
    """The hash of the step's name and data, or "" if the row has no tag."""
    name: str
    created_unix_s: str
    branch_id: str


def label_of(kind: str, name: str, digest: str) -> str:
    """Return the label of a step. Rows keep it for months, so the algorithm must not change."""
    tag = sha256(f"{kind} {name} {digest}".encode(errors="replace")).hexdigest()[:_TAG_CHARACTERS]
    short_name = re.sub(r"[^\w.-]", "", name.rstrip("/").rpartition("/")[2], flags=re.ASCII)
    return f"{tag}:{short_name[:24]}"


def check_label(label: str) -> str:
    if label and not _LABEL.fullmatch(label):
        raise ValueError(f"{STEP_PARAMETER} is not the label of a step")
    return label


def labelled(trans_type: str, label: str, width: int) -> str:
    """Return the `trans_type` column value, cut to `width` characters. The tag is never cut."""
    type_width = width - _TAG_CHARACTERS - 1
    return (f"{trans_type[:type_width]}:{label}" if label and type_width >= 0 else trans_type)[:width]


def parse_label(column: str) -> tuple[str, str]:
    """Return the tag and name in a `trans_type` column, with "" for a missing part."""
    match = _LABEL.match(column.partition(":")[2])
    return (match[1], match[2] or "") if match else ("", "")


def generation_prefix(branch_id: str) -> str:
    """Return the id prefix that a workflow uses until it next continues as new, or "" in its first run."""
    return match[0] if (match := _GENERATION.match(branch_id)) else ""


def generation_of(branch_id: str) -> int:
    """Return how many times the workflow had continued as new before this step."""
    return int(generation_prefix(branch_id).strip("g-") or 0)


def listing(rows: Iterable[StepRow]) -> str:
    """Return the message of a refusal that lists rows."""
    return " ".join((_LISTED, *map(",".join, rows)))


def parse_listing(message: str) -> list[StepRow]:
    """Return the rows that the message of a refusal lists."""
    words = (word.split(",", 4) for word in message.partition(_LISTED)[2].split())
    return [StepRow(*fields) for fields in words if len(fields) == len(StepRow._fields)]
