"""The version of the program."""

from functools import cache
from importlib import metadata


@cache
def release() -> str:
    """Return the installed version; "" in a source tree that is not installed. The first call is slow."""
    try:
        return metadata.version("quorumlog")
    except metadata.PackageNotFoundError:
        return ""
