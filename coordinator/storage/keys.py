"""The keys under which transactions are stored. `etcdctl get --prefix quorumlog/tx/` shows them.

    quorumlog/tx/format                          the version of this format, and the id of the cluster
    quorumlog/tx/executor                        the executor registry
    quorumlog/tx/executor/NUMBER                 an executor's heartbeat, with its view of the participants
    quorumlog/tx/clock                           the coordinator's clock, written while there is work
    quorumlog/tx/clock-unix                      the Unix time of that write
    quorumlog/tx/clock-steady                    the steady clock, with the Unix time of its reading
    quorumlog/tx/alerts                          why transactions need an operator, and who was notified
    quorumlog/tx/marker                          only in etcd: empty, and put by every write
    quorumlog/tx/g/GID/state                     the state of a transaction, and the beginning of its timeline
    quorumlog/tx/g/GID/request                   the request of its initiator
    quorumlog/tx/g/GID/branch/ID                 a branch that was registered later (TCC, XA)
    quorumlog/tx/g/GID/result/ID                 the response of a branch, if later payloads refer to it
    quorumlog/tx/g/GID/attempt/NUMBER            the rest of its timeline
    quorumlog/tx/g/GID/call/NUMBER               a call log entry (long, unfinished transactions only)
    quorumlog/tx/g/GID/head                      with a call log: the fields of `state` that seldom change
    quorumlog/tx/g/GID/packed                    only in etcd: most records of a finished transaction, packed
    quorumlog/tx/status/STATUS/AGE/GID           index by status: when it is due, or when it finished
    quorumlog/tx/late/AGE/GID                    index of transactions that finished with a call in flight
    quorumlog/tx/model/MODEL/AGE/GID             index by model
    quorumlog/tx/models                          the epoch in which the index by model is complete
    quorumlog/tx/tag/TAG/AGE/GID                 index by tag
    quorumlog/tx/model/service-SERVICE/AGE/GID   index by service (`coordinator.storage.service_index`)
    quorumlog/tx/attention/AGE/GID               index of transactions that need an operator
    quorumlog/tx/forget/TIME/GID                 index of tombstones under `state`, by when they expire
    quorumlog/tx/removed/TIME/NUMBER             the other tombstones (`coordinator.storage.tombstones`)
    quorumlog/tx/ids/BITS                        the hash index of those tombstones
    quorumlog/tx/topic/NAME                      the subscribers of a topic

GID is the id of a transaction. AGE is its creation time, inverted so that the newest sort first. `AGE/GID` is
its *position*, which is the same in every index.

Each step rewrites `state`. The indexes are derived from it, and are updated in the same write. Treat an index
entry as a hint, and read the state before acting, since it may have changed in the meantime.

Every member writes every key, so a transaction uses few keys: a saga of two quick steps makes eight changes.
Once a transaction has finished, all its records are packed into `state` (`coordinator.storage.packed_kv`).
"""

from functools import cache, lru_cache
from typing import Final
from urllib.parse import quote, unquote

from coordinator import RECORDS_PREFIX
from coordinator.transaction import Status, Transaction

PREFIX: Final = RECORDS_PREFIX
FORMAT: Final = PREFIX + "format"
REGISTRY: Final = PREFIX + "executor"
HEARTBEAT: Final = REGISTRY + "/"
CLOCK: Final = PREFIX + "clock"
CLOCK_UNIX: Final = PREFIX + "clock-unix"
CLOCK_STEADY: Final = PREFIX + "clock-steady"
ALERTS: Final = PREFIX + "alerts"
MARKER: Final = PREFIX + "marker"
GROUP: Final = PREFIX + "g/"
STATE: Final = "state"
STATE_END: Final = "/" + STATE
STATUS: Final = PREFIX + "status/"
MODEL: Final = PREFIX + "model/"
MODELS: Final = PREFIX + "models"
MODELS_COMPLETE: Final = b"0"
"""The value of `MODELS` once the model index is complete. Any other value is an epoch in which it was
complete."""
TAG: Final = PREFIX + "tag/"
BY_SERVICE: Final = MODEL + "service-"
"""Inside the index by model, where stored entries are. No model's name begins like this."""
ATTENTION: Final = PREFIX + "attention/"
LATE: Final = PREFIX + "late/"
FORGET: Final = PREFIX + "forget/"
REMOVED: Final = PREFIX + "removed/"
IDS: Final = PREFIX + "ids/"
TOPIC: Final = PREFIX + "topic/"

_MS_DIGITS: Final = 13
NEWEST_MS: Final = 10**_MS_DIGITS - 1


@lru_cache(maxsize=16_384)
def escape(text: str) -> str:
    """Escape `text` so that it can be one part of a key."""
    return text if text.isascii() and text.isalnum() else quote(text, safe=" !$&'()*+,:;=@[]{}<>|^")


def unescape(part: str) -> str:
    return unquote(part) if "%" in part else part


def heartbeat_key(executor: int) -> str:
    return f"{HEARTBEAT}{executor}"


def topic_key(name: str) -> str:
    return TOPIC + escape(name)


# --- the keys of one transaction ----------------------------------------------------------------------------


def group(gid: str) -> str:
    return f"{GROUP}{escape(gid)}/"


def state_key(gid: str) -> str:
    return f"{GROUP}{escape(gid)}{STATE_END}"


def gid_of_state(key: str) -> str:
    return unescape(key[len(GROUP) : -len(STATE_END)])


def gid_in(key: str) -> str | None:
    """Return the transaction to which a key or a prefix belongs, not counting indexes; None if none."""
    match key.removeprefix(PREFIX).split("/"):
        case ["g", gid, _, *_] | ["service", _, "run", gid] | ["service", _, "event", gid, _]:
            return unescape(gid)
    return None


def request_key(gid: str) -> str:
    return group(gid) + "request"


def branch_key(gid: str, branch_id: str) -> str:
    return f"{group(gid)}branch/{escape(branch_id)}"


def result_key(gid: str, branch_id: str) -> str:
    return f"{group(gid)}result/{escape(branch_id)}"


def attempt_key(gid: str, number: int) -> str:
    return f"{group(gid)}attempt/{number:08}"


def call_key(gid: str, number: int) -> str:
    return f"{group(gid)}call/{number:08}"


def packed_key(gid: str) -> str:
    return group(gid) + "packed"


def head_key(gid: str) -> str:
    return group(gid) + "head"


# --- indexes ------------------------------------------------------------------------------------------------


def age(created_unix_ms: int) -> str:
    """Format a creation time so that the newest sorts first."""
    return str(NEWEST_MS - created_unix_ms).zfill(_MS_DIGITS)


def position(transaction: Transaction) -> str:
    """Return `AGE/GID`, the suffix of a transaction's key in every index."""
    return f"{age(transaction.created_unix_ms)}/{escape(transaction.gid)}"


def created_unix_ms(position: str) -> int:
    return NEWEST_MS - int(position.partition("/")[0])


def gid_of(position: str) -> str:
    return unescape(position.rpartition("/")[2])


def timed_key(prefix: str, time_ms: int, gid: str) -> str:
    return f"{prefix}{time_ms:0{_MS_DIGITS}}/{escape(gid)}"


def tag_prefix(tag: str) -> str:
    return f"{TAG}{escape(tag)}/"


def service_prefix(service: str) -> str:
    return f"{BY_SERVICE}{escape(service)}/"


@cache
def status_prefix(status: Status) -> str:
    return f"{STATUS}{status}/"


@lru_cache(maxsize=64)
def model_prefix(model: str) -> str:
    return f"{MODEL}{escape(model)}/"


def model_entry(transaction: Transaction) -> str:
    return model_prefix(transaction.model) + position(transaction)


UNFINISHED: Final = tuple(status_prefix(status) for status in Status if not status.is_final)
FINISHED: Final = tuple(status_prefix(status) for status in Status if status.is_final)
PENDING: Final = (*UNFINISHED, LATE)
"""The indexes of all pending work. Their values say when it is due, by the coordinator's clock."""
SEARCH_INDEXES: Final = (*FINISHED, MODEL, TAG, FORGET, REMOVED, IDS)
"""The indexes that only serve searches and removal, and the tombstones. Nodes need not follow them."""


def indexes(transaction: Transaction) -> dict[str, bytes]:
    """Return the index entries of a transaction in its current state."""
    at = position(transaction)
    is_final = transaction.status.is_final
    time = transaction.finished_unix_ms if is_final else transaction.due
    entries = {
        status_prefix(transaction.status) + at: b"%d" % time,
        model_prefix(transaction.model) + at: b"",
    }
    for tag in transaction.tags:
        entries[tag_prefix(tag) + at] = b""
    if transaction.service:
        entries[service_prefix(transaction.service) + at] = b""
    if is_final and transaction.running():
        entries[LATE + at] = b"%d" % transaction.due
    if transaction.attention():
        entries[ATTENTION + at] = b""
    return entries
