"""Password hashing and verification with bcrypt, which runs in a thread, and the queue of logins."""

import asyncio
import base64
import hmac
import re
import secrets
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import bcrypt

from kvstore.auth.commands import NAME_BYTES_MAX
from kvstore.errors import TOO_MANY_REQUESTS, ApiError, Code, Fault
from quorumlog.cancellation import shield

COST: Final = 10
"""bcrypt's work factor, as in etcd."""
PASSWORD_BYTES_MAX: Final = 72
"""bcrypt's limit."""

WAITING_MAX: Final = 64
"""Queue limit for logins: about as many as the bcrypt thread can verify before their clients time out.
Further logins get a retryable error."""
NEW_PASSWORDS_WAITING_MAX: Final = 4096
"""Queue limit for new passwords. Only administrators set them, and their clients do not retry."""

_HASH: Final = re.compile(rb"\$2[aby]\$(0[4-9]|1[0-4])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
"""A bcrypt hash. With a cost above 14, a single login would occupy the thread for seconds."""

TOO_LONG: Final = Fault(
    Code.INVALID_ARGUMENT, f"etcdserver: password is longer than {PASSWORD_BYTES_MAX} bytes"
)
INVALID_HASH: Final = Fault(
    Code.INVALID_ARGUMENT,
    "etcdserver: hashedPassword must be a bcrypt hash with a cost of 4 to 14, in base64",
)


CACHED_MAX: Final = 20_000
"""Size of the result cache: enough for a current and an outdated password for every user."""
NAMES_MAX: Final = 1024
"""The maximum number of user names with pending logins."""
PASSWORDS_PER_NAME_MAX: Final = 16
"""The maximum number of distinct pending passwords per user name."""
OVERLOAD_LOCK_S: Final = 0.1
"""How long a login holds its name's lock when the bcrypt queue is full."""


def is_valid_hash(password_hash: bytes) -> bool:
    return _HASH.fullmatch(password_hash) is not None


def decode_hash(hashed_password: str) -> bytes:
    """Decode and validate a client-supplied password hash. Raises ApiError."""
    with suppress(ValueError):
        if is_valid_hash(decoded := base64.b64decode(hashed_password, validate=True)):
            return decoded
    raise INVALID_HASH.error()


def is_empty(password: str) -> bool:
    """Return whether bcrypt treats `password` as empty, as it does any run of zero bytes."""
    return not password.strip("\0")


def _salted_hash(password: bytes) -> bytes:
    return bcrypt.hashpw(password, bcrypt.gensalt(COST))


class Passwords:
    """Runs bcrypt in a single thread, so that a flood of logins takes at most one processor."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="kvstore passwords")
        self._waiting = 0

    async def hash(self, password: str) -> bytes:
        """Return a salted hash of `password`. Raises ApiError."""
        encoded = password.encode()
        if len(encoded) > PASSWORD_BYTES_MAX:
            raise TOO_LONG.error()
        return await self._run(lambda: _salted_hash(encoded), NEW_PASSWORDS_WAITING_MAX)

    async def verify(self, password: str, password_hash: bytes) -> bool:
        """Return whether `password` is correct. Raises ApiError.

        An empty `password_hash` matches nothing but takes as long, so that timing does not reveal which users
        exist. An empty password never matches, although its hash may be stored, as in etcd.
        """
        encoded = password.encode()
        if len(encoded) > PASSWORD_BYTES_MAX or is_empty(password):
            return False
        if not password_hash:
            await self._run(lambda: _salted_hash(encoded), WAITING_MAX)
            return False
        return await self._run(lambda: bcrypt.checkpw(encoded, password_hash), WAITING_MAX)

    async def _run[T](self, work: Callable[[], T], waiting_max: int) -> T:
        if self._waiting >= waiting_max:
            raise TOO_MANY_REQUESTS.error()
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        finally:
            self._waiting -= 1


@dataclass(slots=True)
class _Queue:
    """The waiting logins of one user name."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    checks: dict[bytes, asyncio.Task[bool]] = field(default_factory=dict)
    """Pending verifications, by fingerprint."""


class Logins:
    """Verifies the passwords of logins, so that many simultaneous clients need not each wait for bcrypt.

    etcd's Go client logs in for each new stream. So after a restart all clients log in at once, and none
    renews its leases until it has a token. bcrypt verifies about fifteen passwords a second, which is why
    identical logins share one verification, and its result is cached.

    The cache must not speed up guessing. Logins with the same user name are therefore serialized, and an
    uncached password holds the lock until bcrypt finishes, even if its client disconnects. Whether a login is
    admitted to the queue does not depend on its password. Names that do not exist are treated like those that
    do.
    """

    def __init__(self) -> None:
        self._passwords = Passwords()
        self._key = secrets.token_bytes(32)
        self._cache: OrderedDict[bytes, bool] = OrderedDict()
        """By fingerprint: an HMAC of the name, the password and the stored hash."""
        self._queues: dict[str, _Queue] = {}

    async def verify(self, name: str, password: str, password_hash: bytes) -> bool:
        """Return whether `password` matches the user's hash. Raises ApiError if the queue is full."""
        if len(name) > NAME_BYTES_MAX or len(password) > PASSWORD_BYTES_MAX:
            return False
        queue = self._admit(name)
        fingerprint = hmac.digest(self._key, repr((name, password, password_hash)).encode(), "sha256")
        check = queue.checks.get(fingerprint)
        if check is None:
            check = asyncio.create_task(self._check(queue.lock, fingerprint, password, password_hash))
            check.add_done_callback(partial(self._remove_check, name, fingerprint))
            queue.checks[fingerprint] = check
        return await shield(check)

    def _admit(self, name: str) -> _Queue:
        if name not in self._queues and len(self._queues) < NAMES_MAX:
            self._queues[name] = _Queue()
        queue = self._queues.get(name)
        if queue is None or len(queue.checks) >= PASSWORDS_PER_NAME_MAX:
            raise TOO_MANY_REQUESTS.error()
        return queue

    async def _check(
        self, lock: asyncio.Lock, fingerprint: bytes, password: str, password_hash: bytes
    ) -> bool:
        async with lock:
            if fingerprint not in self._cache:
                try:
                    self._cache[fingerprint] = await self._passwords.verify(password, password_hash)
                except ApiError:
                    await asyncio.sleep(OVERLOAD_LOCK_S)
                    raise
            self._cache.move_to_end(fingerprint)
            if len(self._cache) > CACHED_MAX:
                self._cache.popitem(last=False)
            return self._cache[fingerprint]

    def _remove_check(self, name: str, fingerprint: bytes, check: asyncio.Task[bool]) -> None:
        checks = self._queues[name].checks
        del checks[fingerprint]
        if not checks:
            del self._queues[name]
        if not check.cancelled():
            check.exception()  # mark it as retrieved, in case all clients have disconnected
