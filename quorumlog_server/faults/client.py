"""The fault injection client, and the definitions shared by both ends of the socket.

This module keeps its imports light, since a command must not load a member's dependencies.
"""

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
"""How long a member tries to compact its log, which requires a new segment and a store flush."""

LINE_BYTES_MAX: Final = 64 * 1024
"""The size limit of a request. The largest useful request names every member twice."""

ANSWER_BYTES_MAX: Final = 1024 * 1024

DELAY_MS_MAX: Final = 60_000
LOSS_PERCENT_MAX: Final = 100
"""A member's limits (raft's LinkRule), copied so that bad values fail before any member is contacted."""


class AskError(Exception):
    """A request got no response. The message is a single user-facing line."""


class NotRunning(AskError):
    """No member is listening on the socket. Nothing was sent."""


class NoAnswer(AskError):
    """The request was sent. If it changes anything, the member may still execute it."""


def delay_ms(text: str) -> int:
    """Parse "100", "100ms" or "1s" as milliseconds. Raises ValueError with a user-facing message."""
    with suppress(ValueError):
        delay = round(duration_s(text, plain_s=0.001) * 1000, 6)
        if delay.is_integer() and delay <= DELAY_MS_MAX:
            return int(delay)
    raise ValueError(f"{text!r} is not a whole number of milliseconds from 0 to {DELAY_MS_MAX}")


def loss_percent(text: str) -> float:
    """Parse "5", "2.5" or "5%" as a percentage. Raises ValueError with a user-facing message."""
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*%?", plain(text))
    if match is None or float(match[1]) > LOSS_PERCENT_MAX:
        raise ValueError(f"{text!r} is not a percentage from 0 to {LOSS_PERCENT_MAX}")
    return float(match[1])


@contextmanager
def socket_path(data_dir: str) -> Iterator[str]:
    """Yield a short path to the socket. Socket paths are limited to about 100 bytes, and data directory paths
    are often longer. Raises OSError, for example if the directory does not exist."""
    if os.path.isdir(_DESCRIPTORS):  # this method needs no writable directory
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
    """A request in flight. The constructor sends it and `answer` waits for the response, so that many
    members can be queried concurrently."""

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
                f"no member with --enable-fault-injection is running in {data_dir}: {error.strerror or error}"
            ) from None

    def answer(self) -> dict[str, Any]:
        """Wait for the response. Call this only once. Raises NoAnswer."""
        try:
            with self._socket, self._socket.makefile("rb") as stream:
                line = stream.readline(ANSWER_BYTES_MAX)
            answer = json.loads(line)
        except TimeoutError:
            caveat = "" if self._changes_nothing else ", and may still apply the change"
            raise NoAnswer(
                f"no answer within {self._timeout_s:g} s: the member is hung or paused{caveat}"
            ) from None
        except OSError, ValueError:
            raise NoAnswer("the member exited without responding") from None
        if not isinstance(answer, dict):
            raise NoAnswer("this version does not understand the member's answer")
        return answer


def peer_name(peer: Mapping[str, Any]) -> str:
    """Return the name of a member in a response, or its id while the name is unknown."""
    return peer["name"] or f"{peer['id']:x}"


def describe_links(links: Iterable[Mapping[str, Any]]) -> str:
    """Describe the links in a response in one word, e.g. cut=n2,n3;cut-to=n4;slow=100ms:n2,n3;flaky=5%:n2.
    Return "none" if no link has a fault."""
    kinds: dict[str, dict[str, set[str]]] = {}
    for link in links:
        peer = peer_name(link["peer"])
        for kind in _kinds(link):
            kinds.setdefault(kind, {}).setdefault(peer, set()).add(link["direction"])
    parts = []
    for kind, peers in sorted(kinds.items()):
        for suffix, directions in (("", {"out", "in"}), ("-to", {"out"}), ("-from", {"in"})):
            names = sorted(peer for peer, faulty in peers.items() if faulty == directions)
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
    dropped = counters["dropped_cut"] + counters["dropped_loss"] + counters["dropped_overflow"]
    return (
        f"dropped {dropped} messages (cut {counters['dropped_cut']}, lost {counters['dropped_loss']}, queue "
        f"full {counters['dropped_overflow']}), delayed {counters['delayed']}, broke "
        f"{counters['pipes_broken']} pipes"
    )
