"""Hashes and verifies passwords with bcrypt. Each takes tens of milliseconds, so a thread does the work."""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final, TypeVar

import bcrypt

from kvstore.errors import TOO_MANY_REQUESTS, Code, Fault

COST: Final = 10
"""bcrypt's work factor, as in etcd."""
PASSWORD_BYTES_MAX: Final = 72
"""bcrypt's limit."""

WAITING_MAX: Final = 64
"""How many logins may wait for the thread. That is about as many as it gets through before clients time
out. Others are told to retry."""
NEW_WAITING_MAX: Final = 4096
"""How many new passwords may wait for it. Only administrators set them, and their clients do not retry."""

_HASH: Final = re.compile(rb"\$2[aby]\$(0[4-9]|1[0-4])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
"""A bcrypt hash. With a cost above 14, a single login would occupy the thread for seconds."""

TOO_LONG: Final = Fault(
    Code.INVALID_ARGUMENT, f"etcdserver: password is longer than {PASSWORD_BYTES_MAX} bytes"
)
INVALID_HASH: Final = Fault(
    Code.INVALID_ARGUMENT,
    "etcdserver: hashedPassword must be a bcrypt hash with a cost of 4 to 14, in base64",
)

T = TypeVar("T")


def is_valid_hash(password_hash: bytes) -> bool:
    return _HASH.fullmatch(password_hash) is not None


def decode_hash(hashed_password: str) -> bytes:
    """Return the hash that a client has computed itself. Raises ApiError."""
    with suppress(ValueError):
        if is_valid_hash(decoded := base64.b64decode(hashed_password, validate=True)):
            return decoded
    raise INVALID_HASH.error()


def is_empty(password: str) -> bool:
    """Return whether bcrypt takes `password` for the empty one, as it does any run of zero bytes."""
    return not password.strip("\0")


def _salted_hash(password: bytes) -> bytes:
    return bcrypt.hashpw(password, bcrypt.gensalt(COST))


class Passwords:
    """Has one thread of its own, so that a flood of logins takes at most one processor."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="kvstore passwords")
        self._waiting = 0

    async def hash(self, password: str) -> bytes:
        """Return a salted hash of `password`. Raises ApiError."""
        encoded = password.encode()
        if len(encoded) > PASSWORD_BYTES_MAX:
            raise TOO_LONG.error()
        return await self._run(lambda: _salted_hash(encoded), NEW_WAITING_MAX)

    async def verify(self, password: str, password_hash: bytes) -> bool:
        """Return whether `password` is right. Raises ApiError.

        An empty `password_hash` matches nothing but takes as long, so that the time does not reveal which
        users exist. An empty password is never right, although its hash may be stored, as by etcd.
        """
        encoded = password.encode()
        if len(encoded) > PASSWORD_BYTES_MAX or is_empty(password):
            return False
        if not password_hash:
            await self._run(lambda: _salted_hash(encoded), WAITING_MAX)
            return False
        return await self._run(lambda: bcrypt.checkpw(encoded, password_hash), WAITING_MAX)

    async def _run(self, work: Callable[[], T], waiting_max: int) -> T:
        if self._waiting >= waiting_max:
            raise TOO_MANY_REQUESTS.error()
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        finally:
            self._waiting -= 1
