"""Makes a Python for 64-bit ARM that runs this checkout, with its compiled modules.

`tests/install-servers arm64` provides the emulator, the cross compiler, Debian 13's libraries and
conda-forge's Python.
"""

import hashlib
import shlex
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from packaging.requirements import Requirement

from tests.support import ROOT
from tests.support.builds import CACHE
from tests.support.servers.process import INSTALLED, find
from tools.release.build import copy_sources
from tools.release.commands import run

SYSROOT: Final = Path(INSTALLED, "arm64")
QEMU: Final = find("qemu-aarch64")
COMPILER: Final = find("aarch64-linux-gnu-gcc")

_VERSION: Final = "3.14"
_PREFIX: Final = Path(INSTALLED, "arm64-python")
_PYPROJECT: Final = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
_BUILD_SETTINGS: Final = "import sysconfig as s; print(*s.get_config_vars('EXT_SUFFIX', 'CFLAGS'))"


def make_python(directory: Path) -> Path:
    """Make a virtual environment with a copy of the checkout, and return its `python`."""
    tree, python = copy_sources(directory / "tree"), _interpreter(directory / "venv")
    packages = directory / f"venv/lib/python{_VERSION}/site-packages"
    packages.mkdir(parents=True)
    (packages / "paths.pth").write_text(f"{tree}\n{tree}/packages/client\n{_dependencies()}\n")
    (metadata,) = Path(sys.prefix).glob("lib/*/site-packages/quorumlog-*.dist-info")
    shutil.copytree(metadata, packages / metadata.name)
    suffix, *flags = run(python, "-c", _BUILD_SETTINGS).split()
    assert "-O2" in flags, flags
    for module in _PYPROJECT["tool"]["setuptools"]["ext-modules"]:
        shutil.copy(_compiled(module, flags), (tree / module["sources"][0]).with_suffix(suffix))
    return python


def _interpreter(venv: Path) -> Path:
    """The kernel cannot start an ARM program. So `python` is a script, which is also `sys.executable`."""
    python = venv / "bin/python"
    python.parent.mkdir(parents=True)
    (venv / "pyvenv.cfg").write_text(f"home = {_PREFIX}/bin\n")
    # Without cached bytecode, each start would take many times as long.
    options = ["-cpu", "cortex-a72", "-U", "LD_LIBRARY_PATH", "-U", "PYTHONDONTWRITEBYTECODE"]
    command = [QEMU, *options, "-L", SYSROOT, "-0", python, _PREFIX / f"bin/python{_VERSION}"]
    python.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    python.chmod(0o755)
    return python


def _dependencies() -> Path:
    """Return a directory with the pinned wheels. pip would evaluate markers for the Python that runs it."""
    system = {"python_version": _VERSION, "platform_machine": "aarch64"}
    requirements = map(Requirement, _PYPROJECT["project"]["dependencies"])
    names = [each.name for each in requirements if each.marker is None or each.marker.evaluate(system)]
    constraints = ROOT / "constraints.txt"
    options = ["--no-compile", "--only-binary=:all:", f"--python-version={_VERSION}", "-c", constraints]
    options += [f"--platform=manylinux_2_{minor}_aarch64" for minor in range(17, 42)]  # Debian 13's glibc
    pip = (sys.executable, "-m", "pip", "install", "--platform=manylinux2014_aarch64", *options, *names)
    return _cached((names, constraints.read_bytes()), lambda path: run(*pip, "--target", path))


def _compiled(module: dict[str, Any], flags: list[str]) -> Path:
    """Compile the C file that setup.sh has generated, which is the same for every processor and Python."""
    source = (ROOT / module["sources"][0]).with_suffix(".c")
    options = [f"--sysroot={SYSROOT}", f"-I{_PREFIX}/include/python{_VERSION}", "-shared", "-fPIC"]
    options += [*flags, *module["extra-compile-args"], f"-L{SYSROOT}/usr/lib/aarch64-linux-gnu"]
    options += [f"-l{name}" for name in module.get("libraries", ())]
    return _cached((options, source.read_bytes()), lambda path: run(COMPILER, source, *options, "-o", path))


def _cached(inputs: object, make: Callable[[Path], object]) -> Path:
    """Return the file or directory that `make` creates from these inputs, now or in an earlier run."""
    cached = CACHE / "arm64" / hashlib.sha256(repr(inputs).encode()).hexdigest()
    if not cached.exists():
        cached.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cached.parent) as work:
            make(Path(work, "made"))
            if not cached.exists():  # unless another run was faster
                Path(work, "made").rename(cached)
    return cached
