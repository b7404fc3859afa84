"""Explains how to install the build dependencies: a C compiler, and the Python and nghttp2 headers.

setup.sh runs this file before anything is installed, so it imports only the standard library.
"""

import os
import shutil
import sys
import sysconfig
from pathlib import Path
from typing import Final

_LINUX_PACKAGE_MANAGERS: Final = {
    "dnf": ("install gcc libnghttp2-devel", "python{}-devel"),
    "apk": ("add gcc musl-dev nghttp2-dev", "python3-dev"),
    "pacman": ("-S --needed gcc libnghttp2", "python"),
    "apt-get": ("install gcc libc6-dev libnghttp2-dev", "python{}-dev"),  # last: the others package it too
}
"""Each manager's arguments and Python headers package. A Python from uv or pyenv ships its own headers."""


def install_advice() -> str:
    """Return a sentence with the command for this system's package manager."""
    if sys.platform == "darwin":
        return "Run `brew install libnghttp2`."  # Homebrew comes with Xcode's command line tools
    sudo = "sudo " if os.geteuid() else ""
    for program, (arguments, python_headers) in _LINUX_PACKAGE_MANAGERS.items():
        if shutil.which(program):
            if not Path(sysconfig.get_config_var("INCLUDEPY"), "Python.h").exists():
                arguments += f" {python_headers.format(sysconfig.get_python_version())}"
            return f"Run `{sudo}{program} {arguments}`."
    return "Install a C compiler, and the headers of Python and nghttp2."


if __name__ == "__main__":
    sys.stdout.write(install_advice())
