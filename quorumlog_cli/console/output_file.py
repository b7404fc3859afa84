"""Helpers for writing output files without damaging other files."""

import contextlib
import os
import stat


def is_same_file(path: str, other: str | int) -> bool:
    """Return whether both refer to the same file; False if either does not exist."""
    try:
        return os.path.samestat(os.stat(path), os.stat(other))
    except OSError, ValueError:
        return False


def is_in_directory(path: str, directory: str) -> bool:
    """Return whether `path` is, or would be, a file below `directory`, or a link to such a file."""
    resolved, root = os.path.realpath(path), os.path.realpath(directory)
    if resolved == root or resolved.startswith(os.path.join(root, "")):
        return True
    if not os.path.exists(path):
        return False
    return any(
        is_same_file(path, os.path.join(parent, name)) for parent, _, names in os.walk(root) for name in names
    )


def write_atomically(path: str, data: bytes) -> None:
    """Write `data` to `path`, completely or not at all. Raises OSError.

    Symlinks are preserved. Pipes and devices such as /dev/null are written to rather than replaced.
    """
    target = os.path.realpath(path) if path else path
    try:
        mode = os.stat(target).st_mode
    except FileNotFoundError:
        mode = 0
    if mode and not stat.S_ISREG(mode):
        with open(target, "wb") as file:
            file.write(data)
        return
    temporary = f"{target}.{os.getpid()}.tmp"
    with open(temporary, "xb") as file:
        try:
            if mode:
                # Set the mode before writing, so that a private file stays private.
                os.chmod(temporary, stat.S_IMODE(mode))
            file.write(data)
            file.close()
            os.replace(temporary, target)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise
