"""Build and test the files of a release: an sdist and wheels of both the server and the library.

First, ordinary programs must behave as with the previous release, or as the changelog explains.

For each Python, the server's wheel contains the compiled modules and the shared library that they need. The
wheels are installed outside the checkout without a compiler, and tested there. The files reach the output
directory only if every step has passed. Nothing is published, and no tag is created.
"""

import argparse
import hashlib
import shutil
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tools.release import LIBRARY, ROOT, ReleaseError, build, contents, interpreters
from tools.release.commands import run
from tools.release.installed import SUITES, Installation
from tools.release.interpreters import Python

_PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
VERSION = _PYPROJECT["project"]["version"]
SUPPORTED = interpreters.supported_versions(_PYPROJECT["project"]["classifiers"])
DEFAULT_PYTHON = (ROOT / ".python-version").read_text("utf-8").strip()
"""Every dependency has a wheel for this version, as the tests require."""
EXTENSIONS = [module["name"] for module in _PYPROJECT["tool"]["setuptools"]["ext-modules"]]

_EXAMPLES = f"""\
examples:
  tools/release.sh
  tools/release.sh --python /opt/python/bin/python{DEFAULT_PYTHON}

It needs Linux, a C compiler, the headers of nghttp2 and the git history.
design/releasing.md has the whole procedure.
"""


def main(argv: Sequence[str] | None = None) -> int:
    arguments = parse(argv)
    began_s, origin = time.monotonic(), describe_checkout()
    work = Path(tempfile.mkdtemp(prefix="quorumlog-release-"))
    print(f"Building quorumlog {VERSION} from {origin}, in {work}", flush=True)
    try:
        files = make(arguments.python or [DEFAULT_PYTHON], work)
        shutil.copytree(files, arguments.output, dirs_exist_ok=True)
    except (ReleaseError, OSError, KeyboardInterrupt) as error:
        print(f"release.sh: {str(error) or 'interrupted'}", file=sys.stderr)
        if any(work.iterdir()):
            print(f"release.sh: no release was made. The work so far is in {work}", file=sys.stderr)
        else:
            work.rmdir()
        return 1
    shutil.rmtree(work)
    print(f"\nMade quorumlog {VERSION} from {origin} in {time.monotonic() - began_s:.0f} s.")
    print(f"Nothing was published. The files are in {arguments.output}:")
    for file in sorted(arguments.output.iterdir()):
        print(f"{file.stat().st_size:>12,} bytes  {file.name}")
    return 0


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "release.sh",
        description=__doc__,
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--python",
        action="append",
        help="an interpreter to build for and test with, or a version that micromamba installs from "
        f"conda-forge. Repeat it for several (default: {DEFAULT_PYTHON})",
    )
    parser.add_argument(
        "--output",
        type=Path,
        default=ROOT / "dist",
        metavar="DIRECTORY",
        help="a new or empty directory for the files (default: dist in the checkout)",
    )
    arguments = parser.parse_args(argv)
    if sys.platform != "linux":
        parser.error("self-contained wheels can only be built on Linux")
    output = arguments.output
    if output.exists() and (not output.is_dir() or any(output.iterdir())):
        parser.error(f"{output} is not an empty directory. Remove it, or choose another with --output")
    return arguments


def make(names: Sequence[str], work: Path) -> Path:
    """Build everything, then test it. Return the directory with the files of the release."""
    files, built = work / "files", work / "built"
    with step("find the interpreters"):
        found = (interpreters.find(name, SUPPORTED, work) for name in dict.fromkeys(names))
        pythons = {python.version: python for python in found}.values()
    with step("compare what programs do with the previous release and with the checkout"):
        run(sys.executable, "-m", "tests.compatibility.replays", cwd=ROOT, is_shown=True)
    with step("build the sdists, and the library's wheel"):
        sources = build.copy_sources(work / "sources")
        sdist = build.sdist(sources, files)
        library = Path(shutil.copy(build.wheel(build.sdist(sources / LIBRARY, files), built), files))
    servers = {}
    for python in pythons:
        with step(f"Python {python.version}: build the server's wheel"):
            wheel = build.wheel(sdist, built, python.executable)
            contents.require_extensions(wheel, EXTENSIONS)
            servers[python] = build.self_contained(wheel, files)
            contents.require_licenses(servers[python])
    failed = []
    for python, server in servers.items():
        failed += test(python, Installation(work / python.version, sources, server, library))
    if failed:
        raise ReleaseError(f"tests have failed: {', '.join(failed)}")
    checksums = (
        f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(files.iterdir())
    )
    (files / "SHA256SUMS").write_text("".join(checksums))
    return files


def test(python: Python, installation: Installation) -> list[str]:
    """Run all suites, also after a failure, since the builds took long. Return those that have failed."""
    with step(f"Python {python.version}: install the wheels without a compiler"):
        installation.install(python, EXTENSIONS)
    with step(f"Python {python.version}: install the tools for tests"):
        installation.install_test_tools()
    failed = []
    for name, arguments in SUITES.items():
        try:
            with step(f"Python {python.version}: test {name}"):
                installation.test(arguments)
        except ReleaseError as error:
            print(f"    FAILED: {error}", flush=True)
            failed.append(f"{name} on Python {python.version}")
    return failed


@contextmanager
def step(name: str) -> Iterator[None]:
    began_s = time.monotonic()
    print(f"==> {name}", flush=True)
    yield
    print(f"    done in {time.monotonic() - began_s:.0f} s", flush=True)


def describe_checkout() -> str:
    try:
        commit = run("git", "rev-parse", "--short", "HEAD", cwd=ROOT).strip()
        is_changed = bool(run("git", "status", "--porcelain", cwd=ROOT))
    except ReleaseError:
        return "a tree without version control"
    return f"commit {commit}{' with uncommitted changes' if is_changed else ''}"


if __name__ == "__main__":
    sys.exit(main())
