"""Parsers for requests from workflow workers and clients. Invalid input raises BadRequest."""

import json
from collections.abc import Iterable
from typing import Final, Literal

from .entries import DELIVERED_KINDS, OWNER_FIELDS, OWNER_KINDS, REQUIRED_FIELDS, Entry
from .errors import BadRequest
from .fields import Fields, parse
from .limits import (
    AWAITED_MAX,
    ENTRIES_MAX,
    EVENT_NAME_CHARACTERS_MAX,
    FAILURES_MAX,
    FUNCTIONS_MAX,
    GID_CHARACTERS_MAX,
    LIMIT_MAX,
    LOCK_KEYS_MAX,
    NAME_CHARACTERS_MAX,
    PROGRESS_BYTES_MAX,
    REASON_CHARACTERS_MAX,
    SHAPE_BYTES_MAX,
    STARTED_BY_CHARACTERS_MAX,
    TAG_CHARACTERS_MAX,
    TAGS_MAX,
    TIME_MAX,
    WATCHED_MAX,
)
from .machine import Append, Functions, Restart
from .state import Run, Status
from .stored_arguments import are_arguments, format_of_arguments

_SENT_KINDS: Final = OWNER_KINDS | DELIVERED_KINDS
_END_STATUSES: Final = {"succeed": Status.SUCCEED, "failed": Status.FAILED, "aborting": Status.ABORTING}


def read_gid(body: Fields) -> str:
    gid = body.text("gid")
    if not gid:
        raise BadRequest("gid is missing: /api/dtmsvr/newGid generates one, or choose your own")
    if len(gid) > GID_CHARACTERS_MAX or " " in gid or not gid.isprintable():
        raise BadRequest(f"gid must be 1 to {GID_CHARACTERS_MAX} printable characters without whitespace")
    if gid in (".", ".."):  # browsers resolve them in every path
        raise BadRequest("gid must not be . or ..")
    return gid


def read_name(body: Fields, field: str, characters_max: int = NAME_CHARACTERS_MAX) -> str:
    name = body.text(field)
    if not 0 < len(name) <= characters_max or not name.isprintable():
        raise BadRequest(f"{field} must have 1 to {characters_max} printable characters")
    return name


def read_tags(body: Fields) -> tuple[str, ...]:
    tags = tuple(dict.fromkeys(body.texts("tags")))
    if len(tags) > TAGS_MAX:
        raise BadRequest(f"too many tags: {len(tags)} exceeds the limit of {TAGS_MAX}")
    for tag in tags:
        if not 0 < len(tag) <= TAG_CHARACTERS_MAX or not tag.isprintable():
            raise BadRequest(f"tags must have 1 to {TAG_CHARACTERS_MAX} printable characters")
    return tags


def read_event_name(body: Fields) -> str:
    return read_name(body, "event", EVENT_NAME_CHARACTERS_MAX)


def read_limits(body: Fields) -> tuple[int, int]:
    """Return a function's concurrency limit, and its rate limit in starts per minute; 0 means unlimited."""
    return body.number("at_once", LIMIT_MAX), body.number("per_minute", LIMIT_MAX)


def json_text(body: Fields, field: str) -> str:
    """Return a JSON field, stripped of any byte order mark, which a worker could not parse."""
    return body.text(field).lstrip("\ufeff")


def read_data(body: Fields) -> str:
    data = json_text(body, "data") or "null"
    parse(data, "data")
    return data


def read_shape(body: Fields) -> str:
    """Return the shape of a message or an event (`values/messages.py`), or "" if it has none."""
    shape = body.text("shape")
    if len(shape.encode()) > (limit := shape_bytes_max(body.text("data"))):
        raise BadRequest(f"shape may have at most {limit} bytes with this data")
    return shape


def shape_bytes_max(data: str) -> int:
    """Return the limit on a shape. It grows with the value, whose limits thus bound all shapes too."""
    return min(SHAPE_BYTES_MAX, 1_000 + 4 * len(data))


def read_end(body: Fields) -> tuple[Status, str]:
    """Return a workflow's new status, with its result or the reason for its rollback."""
    status, text = _END_STATUSES.get(body.text("status")), body.text("data")
    if status is None:
        raise BadRequest(f"status must be one of {', '.join(_END_STATUSES)}")
    return status, text if status is Status.SUCCEED else text[:REASON_CHARACTERS_MAX]


def read_halt(body: Fields, field: str) -> Literal["", "here", "everywhere"]:
    match body.text(field):
        case "" | "here" | "everywhere" as halt:
            return halt
    raise BadRequest(f"{field} must be here or everywhere")


def read_ids(fields: Fields, name: str) -> list[str]:
    if len(ids := fields.texts(name)) > WATCHED_MAX:
        raise BadRequest(f"{name} may have at most {WATCHED_MAX} ids")
    return ids


def read_functions(body: Fields) -> Functions:
    """Return the functions that a worker announces, omitting any whose name is too long to be started."""
    announced = body.mapping("functions")
    if len(announced) > FUNCTIONS_MAX:
        raise BadRequest(f"a worker may have at most {FUNCTIONS_MAX} workflow functions")
    functions = {}
    for name, limits in announced.items():
        if not (isinstance(limits, list) and len(limits) == 2):
            raise BadRequest("functions must specify at_once and per_minute for each name")
        if len(name) <= NAME_CHARACTERS_MAX:
            functions[name] = [
                *read_limits(Fields({"at_once": limits[0], "per_minute": limits[1]}, "functions"))
            ]
    return functions


def read_message(body: Fields) -> tuple[str, str, str]:
    """Return the name of a message, its value as JSON, and its id."""
    name = read_name(body, "name", EVENT_NAME_CHARACTERS_MAX)
    message_id = read_name(body, "message_id", EVENT_NAME_CHARACTERS_MAX)
    return name, read_data(body), message_id


def read_arguments(body: Fields, field: str = "arguments") -> str:
    """Return a workflow's arguments as JSON. An optional third item holds type corrections."""
    arguments = json_text(body, field)
    if not are_arguments(parse(arguments, field)):
        raise BadRequest(f'{field} must be JSON like [[1, 2], {{"name": 3}}] (args and kwargs)')
    return arguments


def read_call(body: Fields) -> tuple[Run, str]:
    """Return the initial state of the workflow that a request starts, and its arguments as JSON."""
    function, arguments = read_name(body, "function"), read_arguments(body)
    at_once, per_minute = read_limits(body)
    queue = function if at_once or per_minute else ""
    run = Run("", 0, queue=queue, at_once=at_once, per_minute=per_minute, function=function)
    return run.with_format(format_of_arguments(arguments)), arguments


def read_parent(fields: Fields, gid: str) -> str:
    """Return the id of the workflow that starts `gid`, or "" if there is none."""
    parent = fields.text("parent")
    return "" if parent in ("", gid) else read_gid(Fields({"gid": parent}, "parent"))


def read_started_by(fields: Fields) -> str:
    """Return the label of the workflow call that issued this start. Only workers interpret it."""
    return fields.text("started_by")[:STARTED_BY_CHARACTERS_MAX]


def read_append(fields: Fields, worker: str) -> tuple[Append, str, list[Entry]]:
    """Return the owner's append request, its published progress and its failed attempts."""
    entries = fields.items("entries")
    if len(entries) > ENTRIES_MAX:
        raise BadRequest(f"a command may have at most {ENTRIES_MAX} entries")
    status, text = read_end(fields) if fields.text("status") else (None, "")
    restart, progress, names = None, fields.text("progress"), fields.names
    if "restart" in names:
        dropped = Fields(fields.mapping("restart"), "restart")
        restart = Restart(*(dropped.number(name, TIME_MAX) for name in ("entries", "messages", "bytes")))
        text = read_arguments(fields, "data")
    if progress:
        parse(progress, "progress")
    if len(progress) > PROGRESS_BYTES_MAX:
        raise BadRequest(f"progress may have at most {PROGRESS_BYTES_MAX} bytes")
    journaled, errors = _read_entries(entries)
    if errors and restart is not None:
        raise BadRequest("a command that continues a workflow as new must not report failed attempts")
    request = Append(
        worker,
        claim=fields.number("claim", TIME_MAX),
        seen=fields.number("seen", TIME_MAX),
        number=fields.number("number", TIME_MAX),
        entries=journaled,
        dropped_timers=fields.texts("dropped_timers"),
        is_healthy=fields.flag("healthy"),
        attention=fields.text("attention")[:REASON_CHARACTERS_MAX] if "attention" in names else None,
        halt=read_halt(fields, "halt"),
        status=status,
        text=text,
        suspend=read_ids(fields, "suspend") if "suspend" in names else None,
        restart=restart,
        is_stopped=fields.flag("stopped"),
        is_compensated=fields.flag("rewound"),
        awaited=_read_awaited(fields) if "awaited" in names else None,
        is_checked="checked" in names and fields.flag("checked"),
        has_lost_steps="lost_steps" in names and fields.flag("lost_steps"),
        may_be_committed="may_be_committed" not in names or fields.flag("may_be_committed"),
    )
    return request, progress, errors


def _read_awaited(command: Fields) -> dict[str, str]:
    awaited = Fields(command.mapping("awaited"), "awaited")
    steps = {gid: awaited.text(gid) for gid in awaited.names}
    if len(steps) > AWAITED_MAX or any(len(gid) > GID_CHARACTERS_MAX for gid in steps):
        raise BadRequest(f"awaited may have at most {AWAITED_MAX} workflow ids")
    return steps


def _read_entries(values: Iterable[object]) -> tuple[list[Entry], list[Entry]]:
    """Return the entries for the journal, and the reports of failed attempts."""
    entries: list[Entry] = []
    errors: list[Entry] = []
    for entry in map(_read_entry, values):
        (errors if entry.kind == "error" else entries).append(entry)
    if len(errors) > FAILURES_MAX:
        raise BadRequest(f"a command may report at most {FAILURES_MAX} failed attempts")
    return entries, errors


def _read_entry(value: object) -> Entry:
    fields = Fields(value, "entry").select(OWNER_FIELDS, TIME_MAX)
    if fields.get("kind") not in _SENT_KINDS or "id" not in fields:
        raise BadRequest(f"an entry needs an id, and one of these kinds: {', '.join(sorted(_SENT_KINDS))}")
    entry = Entry(**fields)
    if not entry.name and "name" in REQUIRED_FIELDS.get(entry.kind, ()):
        raise BadRequest(f"an entry of kind {entry.kind} needs a name")
    if entry.kind == "message" and not (entry.id.isascii() and entry.id.isdigit()):
        raise BadRequest("a message id must be its sequence number")
    if entry.kind == "lock":
        locked = Fields({"keys": parse(entry.name, "name")}, "lock").texts("keys")
        if not 0 < len({*locked}) == len(locked) <= LOCK_KEYS_MAX:
            raise BadRequest(f"a lock must have 1 to {LOCK_KEYS_MAX} distinct keys")
        for key in locked:
            read_name(Fields({"key": key}, "lock"), "key", EVENT_NAME_CHARACTERS_MAX)
    return entry


def canonical(data: str) -> str:
    """Return JSON with normalized whitespace and key order, for detecting duplicates."""
    return json.dumps(json.loads(data.removeprefix("\ufeff")), sort_keys=True)
