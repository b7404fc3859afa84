"""The frozen list of credential names, by which stored hashes and stored errors leave values out.

Barrier rows, records and journals keep these hashes for months, and later releases compute them again. With a
word added or removed, a retry would count as other work, and a replay would halt. So the list must never
change. To mask another name in logs or on the page, extend `redaction.py`, on which no hash depends.
"""

import re
from typing import Final

_SECRET_NAME: Final = re.compile(
    r"auth(?!or(?!i[sz]))|cookie|credential|jwt|passw|passphrase|pwd|secret|session|signature|token"
    r"|(?<!idempotency.)key(?!word)|(\b|_)(creds?|pass|sig)(\b|_)",
    re.I,
)
_SECRET_KEY: Final = re.compile(r"(api|access|private|signing|encryption|subscription|master).?key", re.I)
_ONE_TIME_NAME: Final = re.compile(r"(\b|_)(nonce|otp|pin|cv[cv])(\b|_)", re.I)


def is_secret_name(name: str) -> bool:
    """Return whether a field or a parameter is named like a credential."""
    return _SECRET_NAME.search(name) is not None


def is_credential_name(name: str) -> bool:
    """Return whether a name denotes a credential. A bare `key` does not, since it usually names a row."""
    return is_secret_name(name if _SECRET_KEY.search(name) else name.lower().replace("key", ""))


def is_one_time_name(name: str) -> bool:
    """Return whether a name denotes a nonce, a PIN or a similar code."""
    return _ONE_TIME_NAME.search(name) is not None
