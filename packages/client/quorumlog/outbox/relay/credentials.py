"""How a relay authenticates: with signatures, and with headers such as `Authorization` for some URLs."""

from __future__ import annotations

import json
import os
from typing import Final

from ..._protocol.signing import Secrets, configured_keys
from ...prefix_headers import Headers, PrefixHeaders

VARIABLE: Final = "QUORUMLOG_OUTBOX_HEADERS"


class Credentials(PrefixHeaders):
    """A relay's headers, and its signing keys."""

    def __init__(self, headers: Headers | None, signing_secret: Secrets = None) -> None:
        """None reads them from the environment. Raises ValueError, whose text quotes none of them."""
        self.signing_keys = configured_keys(signing_secret)
        super().__init__(_from_environment() if headers is None else headers)


def _from_environment() -> Headers:
    try:
        headers: Headers = json.loads(os.environ.get(VARIABLE) or "{}")
    except ValueError:
        raise ValueError(f"{VARIABLE} is not valid JSON") from None
    return headers
