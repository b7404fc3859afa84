"""Checks the passwords of logins, so that a crowd of clients does not wait for bcrypt.

etcd's Go client logs in for each new stream. So after a restart all clients log in at once, and none renews
its leases until it has a token. bcrypt verifies about fifteen passwords a second, which is why identical
logins share one verification, and its result is cached.

The cache must not speed up guessing. Logins with the same user name therefore take turns, and a password that
is not cached keeps its turn for as long as bcrypt takes, even if its client leaves. Whether a login is
admitted to the queue does not depend on its password. Names that do not exist are treated like those that do.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvstore.auth.commands import NAME_BYTES_MAX
from kvstore.auth.passwords import PASSWORD_BYTES_MAX, Passwords
from kvstore.errors import TOO_MANY_REQUESTS, ApiError

CACHED_MAX: Final = 20_000
"""How many results are cached: enough for every user's password, and an outdated one."""
NAMES_MAX: Final = 1024
"""How many user names may have logins waiting."""
PASSWORDS_PER_NAME_MAX: Final = 16
"""How many different passwords may wait for one name."""
BUSY_TURN_S: Final = 0.1
"""How long a password keeps its turn if bcrypt is too busy to verify it."""


@dataclass(slots=True)
class _Queue:
    """The waiting logins of one user name."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    checks: dict[bytes, asyncio.Task[bool]] = field(default_factory=dict)
    """By fingerprint."""


class Logins:
    def __init__(self) -> None:
        self._passwords = Passwords()
        self._key = secrets.token_bytes(32)
        self._cache: OrderedDict[bytes, bool] = OrderedDict()
        """By fingerprint: an HMAC of the name, the password and the stored hash."""
        self._queues: dict[str, _Queue] = {}

    async def verify(self, name: str, password: str, password_hash: bytes) -> bool:
        """Return whether `password` matches the hash of the user `name`. Raises ApiError if too many wait."""
        if len(name) > NAME_BYTES_MAX or len(password) > PASSWORD_BYTES_MAX:
            return False
        queue = self._queue_with_room(name)
        fingerprint = hmac.digest(self._key, repr((name, password, password_hash)).encode(), "sha256")
        check = queue.checks.get(fingerprint)
        if check is None:
            check = asyncio.create_task(self._check(queue.turn, fingerprint, password, password_hash))
            check.add_done_callback(partial(self._leave, name, fingerprint))
            queue.checks[fingerprint] = check
        return await asyncio.shield(check)

    def _queue_with_room(self, name: str) -> _Queue:
        if name not in self._queues and len(self._queues) < NAMES_MAX:
            self._queues[name] = _Queue()
        queue = self._queues.get(name)
        if queue is None or len(queue.checks) >= PASSWORDS_PER_NAME_MAX:
            raise TOO_MANY_REQUESTS.error()
        return queue

    async def _check(
        self, turn: asyncio.Lock, fingerprint: bytes, password: str, password_hash: bytes
    ) -> bool:
        async with turn:
            if fingerprint not in self._cache:
                try:
                    self._cache[fingerprint] = await self._passwords.verify(password, password_hash)
                except ApiError:
                    await asyncio.sleep(BUSY_TURN_S)
                    raise
            self._cache.move_to_end(fingerprint)
            if len(self._cache) > CACHED_MAX:
                self._cache.popitem(last=False)
            return self._cache[fingerprint]

    def _leave(self, name: str, fingerprint: bytes, check: asyncio.Task[bool]) -> None:
        checks = self._queues[name].checks
        del checks[fingerprint]
        if not checks:
            del self._queues[name]
        if not check.cancelled():
            check.exception()  # its clients may have left, and then asyncio would log it
