"""Authentication tokens, which clients obtain by logging in and send with each request.

    token = hex(user's name) "." issue time, in seconds since 1970 "." hex(HMAC-SHA256)

The signing key is part of the replicated state, so every member accepts a token, and a login writes
nothing. The signature also covers the revision at which the user's password was set. So changing the
password, deleting the user or disabling authentication invalidates a token.

As in etcd, a token expires on a member that has not seen it for its time to live. Until a member first sees
the token, it counts that time from when the token was issued. Many clients never log in again, and rely on
this.
"""

import hmac
import re
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.auth.state import Auth
from kvstore.errors import INVALID_AUTH_TOKEN
from kvstore.pb.auth_state_pb2 import User

KEY_BYTES: Final = 32

TRACKED_TOKENS_MAX: Final = 50_000
"""Maximum number of tokens whose last use is tracked. Beyond it, the least recently used expire early."""

_TOKEN: Final = re.compile(r"((?:[0-9a-f]{2})+)\.([0-9]{1,12})\.[0-9a-f]{64}")


class _LastUse(NamedTuple):
    auth_revision: int
    """The auth revision at which the signature was verified. Invalidating a token increments it."""
    user: str
    time_s: float


class Tokens:
    """Issues and verifies tokens, and tracks when each was last used on this member."""

    def __init__(self, ttl_s: float, now_s: Callable[[], float] = time.time) -> None:
        self._ttl_s = ttl_s
        self._now_s = now_s
        self._last_use: OrderedDict[str, _LastUse] = OrderedDict()

    def issue(self, key: bytes, user: User) -> str:
        return _sign(key, user, int(self._now_s()))

    def user_of(self, token: str, auth: Auth, *, may_have_expired: bool = False) -> str:
        """Validate a token, reset its time to live, and return its user's name. Raises ApiError.

        With `may_have_expired`, an expired token is accepted but not refreshed. This is for long-running
        calls, which can outlast their token, and for lease renewals.
        """
        last = self._last_use.get(token)
        if last is not None and last.auth_revision == auth.revision:
            user, used_s = last.user, last.time_s
        else:
            user, issued_s = _verify(token, auth)
            used_s = issued_s if last is None else last.time_s
        now_s = self._now_s()
        if now_s - used_s > self._ttl_s:
            if may_have_expired:
                return user
            raise INVALID_AUTH_TOKEN.error()
        self._last_use[token] = _LastUse(auth.revision, user, now_s)
        self._last_use.move_to_end(token)
        if len(self._last_use) > TRACKED_TOKENS_MAX:
            self._last_use.popitem(last=False)
        return user


def _sign(key: bytes, user: User, issued_s: int) -> str:
    claims = f"{user.name.encode().hex()}.{issued_s}"
    signature = hmac.digest(key, f"{claims}.{user.password_revision}".encode(), "sha256")
    return f"{claims}.{signature.hex()}"


def _verify(token: str, auth: Auth) -> tuple[str, int]:
    """Return the user of a token with a valid signature, and when it was issued. Raises ApiError."""
    if auth.token_key and (parts := _TOKEN.fullmatch(token)):
        user = auth.users.get(bytes.fromhex(parts[1]).decode(errors="replace"))
        if user is not None and hmac.compare_digest(token, _sign(auth.token_key, user, int(parts[2]))):
            return user.name, int(parts[2])
    raise INVALID_AUTH_TOKEN.error()
