"""Checks what the server's wheel contains."""

import re
import zipfile
from collections.abc import Iterable
from fnmatch import filter as matching
from pathlib import Path

from tools.release import ReleaseError


def names_in(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        return archive.namelist()


def require_extensions(wheel: Path, modules: Iterable[str]) -> None:
    """A build succeeds without an optional extension that does not compile, but a release must not."""
    names = names_in(wheel)
    missing = [module for module in modules if not matching(names, f"{module.replace('.', '/')}.*.so")]
    if missing:
        raise ReleaseError(
            f"{wheel.name} lacks {', '.join(missing)}. Compiling needs a C compiler and the headers of "
            f"Python and nghttp2. The compiler's messages are in {wheel.with_suffix('.log')}"
        )


def require_licenses(wheel: Path) -> None:
    """Each shared library that auditwheel has copied into the wheel needs its licence there."""
    names = names_in(wheel)
    for path in matching(names, "*.libs/*.so*"):
        library = re.split(r"-[0-9a-f]{8}\b|\.so", Path(path).name)[0]  # auditwheel appends a hash
        if not matching(names, f"*.dist-info/licenses/tools/licenses/{library}.txt"):
            raise ReleaseError(
                f"{wheel.name} contains {library}. Add its licence as tools/licenses/{library}.txt"
            )
