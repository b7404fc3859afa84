"""A limit on how often the same thing is logged."""

import time
from collections.abc import Hashable
from typing import Final

INTERVAL_S: Final = 60.0
SUBJECTS_MAX: Final = 100
"""The maximum number of subjects logged per interval."""


class Throttle:
    """Lets each subject pass at most once a minute."""

    def __init__(self) -> None:
        self._subjects: set[Hashable] = set()
        self._until = 0.0

    def is_new(self, subject: Hashable) -> bool:
        """Return whether to log a subject now, and if so count it as logged."""
        if (now := time.monotonic()) >= self._until:
            self._subjects, self._until = set(), now + INTERVAL_S
        if subject in self._subjects or len(self._subjects) >= SUBJECTS_MAX:
            return False
        self._subjects.add(subject)
        return True
