"""The client of a member's fault injection, and what both sides of the socket share.

It imports little: a command must not load what a member needs.
"""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from quorumlog._text.durations import duration_s
from quorumlog._text.words import plain

SOCKET_NAME: Final = "faults.sock"
_DESCRIPTORS: Final = "/proc/self/fd"

COMPACT_TIMEOUT_S: Final = 15.0
"""How long a member tries to compact its log, which takes a new segment and a flush of the store."""

LINE_BYTES_MAX: Final = 64 * 1024
"""Size limit of a request. The largest useful one names every member twice."""

ANSWER_BYTES_MAX: Final = 1024 * 1024

DELAY_MS_MAX: Final = 60_000
LOSS_PERCENT_MAX: Final = 100
"""The limits of a member (raft's LinkRule), copied so that bad values fail before any member is asked."""


class AskError(Exception):
    """No answer came. The text is one line for the user."""


class NotRunning(AskError):
    """No member listens there. Nothing was sent."""


class NoAnswer(AskError):
    """The request was sent. If it changes anything, the member may still carry it out."""


def delay_ms(text: str) -> int:
    """Return the milliseconds of "100", "100ms" or "1s". Raises ValueError with one line for the user."""
    with suppress(ValueError):
        delay = round(duration_s(text, plain_s=0.001) * 1000, 6)
        if delay.is_integer() and delay <= DELAY_MS_MAX:
            return int(delay)
    raise ValueError(f"{text!r} is not a whole number of milliseconds from 0 to {DELAY_MS_MAX}")


def loss_percent(text: str) -> float:
    """Return the percentage of "5", "2.5" or "5%". Raises ValueError with one line for the user."""
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*%?", plain(text))
    if match is None or float(match[1]) > LOSS_PERCENT_MAX:
        raise ValueError(f"{text!r} is not a percentage from 0 to {LOSS_PERCENT_MAX}")
    return float(match[1])


@contextmanager
def socket_path(data_dir: str) -> Iterator[str]:
    """Yield a path of the socket that is short enough. Systems allow about 100 bytes, and data directories
    are often deeper. Raises OSError, for example if the directory does not exist."""
    if os.path.isdir(_DESCRIPTORS):  # this way needs no writable directory
        directory = os.open(data_dir, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield f"{_DESCRIPTORS}/{directory}/{SOCKET_NAME}"
        finally:
            os.close(directory)
    else:
        from tempfile import TemporaryDirectory

        with TemporaryDirectory() as private:
            os.symlink(os.path.realpath(data_dir, strict=True), f"{private}/data")
            yield f"{private}/data/{SOCKET_NAME}"


class PendingRequest:
    """A request in flight. Creating it sends the request, and `answer` waits, so that one can ask many
    members at once."""

    def __init__(self, data_dir: str, request: Mapping[str, Any], timeout_s: float) -> None:
        """Send the request. Raises NotRunning."""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._timeout_s = timeout_s
        self._changes_nothing = request.get("op") in ("show", "observe")
        self._socket.settimeout(timeout_s)
        try:
            with socket_path(data_dir) as path:
                self._socket.connect(path)
            self._socket.sendall(json.dumps(request).encode() + b"\n")
        except OSError as error:
            self._socket.close()
            raise NotRunning(
                f"no member with --enable-fault-injection runs in {data_dir}: {error.strerror or error}"
            ) from None

    def answer(self) -> dict[str, Any]:
        """Wait for the answer, once. Raises NoAnswer."""
        try:
            with self._socket, self._socket.makefile("rb") as stream:
                line = stream.readline(ANSWER_BYTES_MAX)
            answer = json.loads(line)
        except TimeoutError:
            fate = "" if self._changes_nothing else ", and may still apply the change"
            raise NoAnswer(
                f"no answer within {self._timeout_s:g} s: the member hangs or is paused{fate}"
            ) from None
        except (OSError, ValueError):
            raise NoAnswer("the member has ended without an answer") from None
        if not isinstance(answer, dict):
            raise NoAnswer("this version does not understand the member's answer")
        return answer


def peer_name(peer: Mapping[str, Any]) -> str:
    """Return the name of a member in an answer, or its id while the name is unknown."""
    return peer["name"] or f"{peer['id']:x}"


def describe_links(links: Iterable[Mapping[str, Any]]) -> str:
    """Describe the links of an answer in one word, e.g. cut=n2,n3;cut-to=n4;slow=100ms:n2,n3;flaky=5%:n2.
    Return "none" if no link has a fault."""
    kinds: dict[str, dict[str, set[str]]] = {}
    for link in links:
        peer = peer_name(link["peer"])
        for kind in _kinds(link):
            kinds.setdefault(kind, {}).setdefault(peer, set()).add(link["direction"])
    parts = []
    for kind, peers in sorted(kinds.items()):
        for suffix, directions in (("", {"out", "in"}), ("-to", {"out"}), ("-from", {"in"})):
            names = sorted(peer for peer, found in peers.items() if found == directions)
            if names:
                name, _, amount = kind.partition("=")
                parts.append(f"{name}{suffix}={amount}{':' if amount else ''}{','.join(names)}")
    return ";".join(parts) or "none"


def _kinds(link: Mapping[str, Any]) -> Iterator[str]:
    if link["cut"]:
        yield "cut"
    if link["delay_ms"]:
        yield f"slow={link['delay_ms']}ms"
    if link["loss_percent"]:
        yield f"flaky={link['loss_percent']:g}%"


def describe_counters(counters: Mapping[str, int]) -> str:
    """Return the counters of an answer as a sentence."""
    dropped = counters["dropped_cut"] + counters["dropped_loss"] + counters["dropped_overflow"]
    return (
        f"dropped {dropped} messages (cut {counters['dropped_cut']}, lost {counters['dropped_loss']}, queue "
        f"full {counters['dropped_overflow']}), delayed {counters['delayed']}, broke "
        f"{counters['pipes_broken']} pipes"
    )
