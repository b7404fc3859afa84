"""Errors that make this member's state on disk unusable. Clients never see them: the member stops."""


class StateError(Exception):
    """The state on this member's disk cannot be used."""

    suggests_replacement = False
    """Whether the message recommends replacing this member with an empty one."""


class StateCorrupt(StateError):
    """LevelDB's files under `path` cannot be trusted.

    `open_or_rebuild` keeps them until the log or another member has supplied a new state. Never use the
    result of `repair_db`: it silently drops what it cannot read.
    """

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(
            f"the state in {path} is corrupt: {reason}. The next start rebuilds it, if the log or another "
            "member has its data"
        )
        self.path = path
        self.reason = reason


class StateWorkStopped(StateError):
    """Work on the state under `path` was interrupted at its caller's request. It restarts from the beginning
    the next time."""

    def __init__(self, path: str) -> None:
        super().__init__(f"work on the state in {path} was interrupted")


def never() -> bool:
    """The default `should_stop` callback."""
    return False


class StateFailed(StateError):
    """A read or a write of the files under `path` failed, or they cannot be opened."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"the state in {path} cannot be used: {reason}")


class HistoriesDiverged(StateError):
    """A received snapshot lacks writes that this member has applied. Nothing was changed."""

    suggests_replacement = True

    def __init__(self, path: str, revision: int) -> None:
        super().__init__(
            f"a snapshot from another member lacks writes that this one has applied: revision {revision} "
            "differs. A member came back with an older copy of its data directory, or without "
            "one, and the cluster continued without writes that had been acknowledged. This member still has "
            f"them; it stops, and keeps its state in {path}. What to do: keep a copy of its data directory, "
            "see what the cluster lacks, then remove this member and add it again with an empty one"
        )


def reason_of(error: Exception) -> str:
    """Return the message of a LevelDB or operating system error."""
    if error.args and isinstance(error.args[0], bytes):
        return error.args[0].decode(errors="replace")  # LevelDB's messages are bytes
    if isinstance(error, OSError) and error.strerror and error.filename:
        return f"{error.strerror} ({error.filename})"
    return str(error)


def state_failed(path: str, error: Exception) -> StateFailed:
    """Return the exception to raise for a LevelDB or operating system `error` under `path`."""
    return StateFailed(
        path,
        f"{reason_of(error)}. No data was removed. What to do: check that the disk is healthy and has room, "
        "and that this user can read and write all files there, then start this member again",
    )


def wrong_base(path: str, base: bytes) -> StateFailed:
    """Return the exception to raise for a state that was not restored from the backup `base`."""
    what = "is not from this member's backup" if base else "is from a backup, but this member is not"
    return StateFailed(
        path, f"it {what} (according to restored.json), and the log cannot rebuild the right state"
    )


class CommandUnknown(StateError):
    """The log holds a command of a later release. Nothing was changed."""

    def __init__(self, path: str, kind: int) -> None:
        super().__init__(
            f"the log holds a command of kind {kind}, which this version does not know. Without it the state "
            f"in {path} would differ from that of the other members: start the version that they run"
        )


class StateFormatUnknown(StateError):
    """The state was written by a release with a different format. Nothing was changed."""

    def __init__(self, path: str, found: int, known: int) -> None:
        super().__init__(
            f"the state in {path} has format {found}, but this version supports format {known}: "
            f"start the version that wrote it"
        )
