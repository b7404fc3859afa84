"""Says how to install what the compiled modules need: a C compiler, and the headers of Python and nghttp2.

setup.sh runs this file before anything is installed, so it imports only the standard library.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from typing import Final

_LINUX_PACKAGE_MANAGERS: Final = {
    "dnf": "install gcc python{version}-devel libnghttp2-devel",
    "apk": "add gcc musl-dev python3-dev nghttp2-dev",
    "pacman": "-S --needed gcc libnghttp2",
    "apt-get": "install gcc libc6-dev python{version}-dev libnghttp2-dev",  # last: the others package it too
}


def install_advice() -> str:
    """Return a sentence with the command for this system's package manager."""
    if sys.platform == "darwin":
        return "Run `brew install libnghttp2`."  # Homebrew comes with Xcode's command line tools
    sudo = "sudo " if os.geteuid() else ""
    for program, arguments in _LINUX_PACKAGE_MANAGERS.items():
        if shutil.which(program):
            return f"Run `{sudo}{program} {arguments.format(version=sysconfig.get_python_version())}`."
    return "Install a C compiler, and the headers of Python and nghttp2."


if __name__ == "__main__":
    sys.stdout.write(install_advice())
