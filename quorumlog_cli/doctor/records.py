"""Finds unreadable coordinator records, and explains how to repair them."""

import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final

from coordinator.storage import encoding, keys, packing, schema
from coordinator.storage.kv import prefix_end
from coordinator.storage.workflows import SCHEDULES
from kvstore.client import Client, ClientError, KeyValue
from kvstore.client.pager import Pager
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.observations import samples

PAGE_KEYS: Final = 200
RANGE_KEYS_MAX: Final = 20_000
RANGE_BYTES_MAX: Final = 64 << 20
"""The scan limits for each range of records. A busy cluster has millions; beyond these limits, doctor relies
on the members to report the records that they failed to read."""
REPORTED_KEYS_MAX: Final = 20
"""The maximum number of keys that are reported individually."""

_METRIC: Final = "quorumlog_transactions_unreadable_record"
_LARGE_PREFIXES: Final = (keys.GROUP, keys.STATUS, *keys.SEARCH_INDEXES)
"""Prefixes that may hold many keys. Each is scanned separately, so that it has its own scan limit."""
_BOUNDS: Final = sorted(
    {bound for prefix in (keys.PREFIX, *_LARGE_PREFIXES) for bound in (prefix, prefix_end(prefix))}
)


async def find_unreadable(client: Client) -> dict[str, str]:
    """Return the keys of damaged records, with their problems. The result is empty if no member responds."""
    problems: dict[str, str] = {}
    with suppress(ClientError):
        for start, end in pairwise(_BOUNDS):
            await _scan(client, start, end, problems)
    return problems


async def _scan(client: Client, start: str, end: str, problems: dict[str, str]) -> None:
    pager = Pager(partial(client.range, serializable=True), start.encode(), end.encode(), pin_revision=False)
    read_keys = read_bytes = 0
    last_request = ""
    while read_keys < RANGE_KEYS_MAX and read_bytes < RANGE_BYTES_MAX and len(problems) <= REPORTED_KEYS_MAX:
        page = await pager.read(PAGE_KEYS)
        for record in page:
            key = record.key.decode(errors="backslashreplace")
            last_request = key if key.endswith("/request") else last_request
            problem = schema.problem(key, record.value) or _missing_request(key, record.value, last_request)
            if problem and not await _is_from_newer_release(client, key):
                problems[key] = problem
            read_bytes += len(record.value)
        if not pager.has_more:
            return
        read_keys += len(page)


def _missing_request(key: str, value: bytes, last_request: str) -> str | None:
    """Return a problem if this is the state record of an unfinished transaction without a request record."""
    gid = keys.gid_in(key)
    lacks_request = gid is not None and key == keys.state_key(gid) and last_request != keys.request_key(gid)
    if not lacks_request or packing.is_packed(value) or b'"calls":' not in value:  # a tombstone has no calls
        return None
    state = encoding.decode(value)
    return schema.INCOMPLETE if "calls" in state and not encoding.is_over(state) else None


async def _is_from_newer_release(client: Client, key: str) -> bool:
    """Return whether a key belongs to a transaction written by a newer release."""
    gid = keys.gid_in(key)
    state = await client.get(keys.state_key(gid), serializable=True) if gid else None
    return state is not None and schema.has_newer_version(state.value)


def parse_unreadable(metrics: str) -> dict[str, str]:
    """Return the keys that a member's metrics report as unreadable, with their problems."""
    return {
        sample.labels["key"]: sample.labels["problem"]
        for sample in samples(metrics, _METRIC, "key", "problem")
    }


def is_readable(record: KeyValue) -> bool:
    return not schema.problem(record.key.decode(errors="replace"), record.value)


def diagnose_records(unreadable: Mapping[str, str]) -> Iterator[Finding]:
    """Yield a finding for each damaged record. `unreadable` maps keys to their problems."""
    for key in sorted(unreadable, key=lambda key: (not _is_essential(key), key))[:REPORTED_KEYS_MAX]:
        impact, advice = _consequence(key)
        yield Finding(
            key,
            f"the coordinator cannot read this record: {unreadable[key]}. {impact}",
            advice,
            Section.RECORDS,
            is_urgent=_is_essential(key),
        )
    if len(unreadable) > REPORTED_KEYS_MAX:
        yield Finding(
            "", "more records cannot be read", "Repair those above, and check again.", Section.RECORDS
        )


def _is_essential(key: str) -> bool:
    kind = schema.kind_of(key)
    return kind is not None and kind.is_essential


def _consequence(key: str) -> tuple[str, str]:
    """Return the impact of a damaged record, and how to repair it."""
    delete = f"quorumlog del --repair {shlex.quote(key)}"
    if schema.kind_of(key) is None:
        return "Nothing is blocked", f"Unless a member of a newer version wrote it, delete it: {delete}"
    if key.startswith(keys.IDS):
        return "The coordinator rebuilds it when needed", "Do not delete it, or ids could be reused."
    if not _is_essential(key):
        return "Nothing is blocked", f"Wait until the coordinator replaces it, or delete it: {delete}"
    restore = "Restore what was changed or deleted, with `quorumlog put --repair`."
    if key.startswith(keys.REMOVED):
        advice = f"{restore} Or wait until it expires. Or delete it, which frees their ids: {delete}"
        return "It affects only late retries of some removed transactions", advice
    if gid := keys.gid_in(key):
        delete_group = f"quorumlog del --repair --prefix {shlex.quote(keys.group(gid))}"
        commands = delete_group if key.startswith(keys.GROUP) else f"{delete_group}; {delete}"
        advice = f"{restore} Or delete the transaction, and finish or undo its steps by hand: {commands}"
        return f"It affects only transaction {gid}", advice
    noun = "schedule" if key.startswith(SCHEDULES) else "topic"
    return f"It affects only that {noun}", f"{restore} Or delete it, and create the {noun} again: {delete}"
