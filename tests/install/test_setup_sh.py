"""What setup.sh decides to install. Its pip only pretends, and it has no tools that macOS lacks."""

import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow

FILES = """.python-version setup.sh setup.py pyproject.toml constraints.txt raft/_frames.pyx
    quorumlog_server/build_tools.py"""
TOOLS = ("bash", "cat", "dirname", "grep", "rm", "xargs")
PIP = """
import os, pathlib, re, sys, sysconfig
packages = pathlib.Path(sysconfig.get_path("purelib"))
names = re.findall(r"^[\\w-]+", sys.stdin.read(), re.MULTILINE) if "/dev/stdin" in sys.argv else []
if "-e" in sys.argv:
    names.append("quorumlog")
    with open("builds", "a") as builds:
        builds.write("+")
    if os.environ["CC"] == "cc" and not os.environ.get("BUILD_FAILS"):
        pathlib.Path("raft/_frames" + sysconfig.get_config_var("EXT_SUFFIX")).touch()
for name in names:
    (packages / f"{name}-1.dist-info").mkdir(exist_ok=True)
"""


class Tree:
    """As much of the source tree as setup.sh reads, with an environment."""

    def __init__(self, top: Path) -> None:
        self.top = top
        shutil.copytree(ROOT / "tools", top / "tools")
        for name in FILES.split():
            (top / name).parent.mkdir(exist_ok=True)
            shutil.copy(ROOT / name, top / name)
        (top / "bin").mkdir()
        for tool in TOOLS:
            (top / "bin" / tool).symlink_to(shutil.which(tool))
        self.add_program("bin/uname", 'if [ "$1" = -s ]; then echo Linux; else echo x86_64; fi')
        self.add_program("bin/cc", "")
        venv.create(top / ".venv", symlinks=True)
        self.packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(top / ".venv")}))
        (self.packages / "pip.py").write_text(PIP)
        self.add_program(".venv/bin/pip", "")

    def add_program(self, path: str, text: str) -> None:
        (self.top / path).parent.mkdir(exist_ok=True)
        (self.top / path).write_text(f"#!/bin/sh\n{text}\n")
        (self.top / path).chmod(0o755)

    def append(self, name: str, text: str) -> None:
        (self.top / name).write_text((self.top / name).read_text() + text)

    def run(self, *arguments: str, status: int = 0, **variables: str) -> str:
        environment = {"PATH": str(self.top / "bin"), "BASH_COMPAT": "32", "CC": "cc", "CXX": "cc"}
        environment |= {"HOME": str(self.top), **variables}
        options = {"cwd": self.top, "env": environment, "capture_output": True, "text": True}
        done = subprocess.run(["./setup.sh", *arguments], stdin=subprocess.DEVNULL, **options)
        assert done.returncode == status and "not found" not in done.stderr, done.stderr
        return done.stderr

    @property
    def builds(self) -> int:
        return len((self.top / "builds").read_text())


@pytest.fixture
def tree(tmp_path: Path) -> Tree:
    return Tree(tmp_path.resolve())


def test_it_compiles_only_when_the_build_has_changed(tree: Tree) -> None:
    assert "installing quorumlog (runtime)" in tree.run()
    tree.append("pyproject.toml", "[tool.other]\nsetting = 1\n")
    (tree.packages / "users_own-1.dist-info").mkdir()
    assert tree.run() == ""
    tree.append("constraints.txt", "new==1\n")
    assert "installing" in tree.run()
    assert "installing quorumlog (dev)" in tree.run("dev", "--only-python")
    assert tree.run() == "" and tree.builds == 1

    tree.append("raft/_frames.pyx", "# changed\n")
    tree.run()
    tree.append("pyproject.toml", "[tool.setuptools.dynamic]\n")
    tree.run()
    next(tree.top.glob("raft/*.so")).unlink()
    tree.run()
    assert tree.builds == 4


def test_what_uv_sync_removes_comes_back(tree: Tree) -> None:
    tree.run("dev", "--only-python")
    (tree.packages / "pytest-1.dist-info").rmdir()
    tree.run("dev", "--only-python")
    assert (tree.packages / "pytest-1.dist-info").exists() and tree.builds == 1


def test_an_environment_without_pip_gets_one(tree: Tree) -> None:
    (tree.top / ".venv/bin/pip").unlink()
    (tree.packages / "pip.py").unlink()
    assert "pip could not install" in tree.run(status=1, PIP_NO_INDEX="1", PIP_CONFIG_FILE="/dev/null")
    assert (tree.top / ".venv/bin/pip").exists()


def test_it_says_at_once_what_it_cannot_compile_and_retries_with_a_compiler(tree: Tree) -> None:
    tree.add_program("bin/dnf", "")
    before, _, after = tree.run(CC="missing").partition("installing quorumlog")
    assert "many times slower" in before and "dnf install gcc" in before
    assert "compiled quorumlog" not in after and "slower" not in after
    assert tree.run(CC="missing") == ""
    assert "many times slower" not in tree.run()
    assert tree.run(CC="missing") == "" and tree.builds == 2


def test_it_retries_once_the_headers_are_installed(tree: Tree) -> None:
    (tree.top / "bin/xargs").unlink()
    tree.add_program("bin/xargs", f'exec {shutil.which("xargs")} --no-run-if-empty "$@"')  # as on macOS
    tree.add_program("bin/cc", "exit 1")
    assert "cannot be built here" in tree.run(BUILD_FAILS="1")
    assert tree.run() == ""
    tree.add_program("bin/cc", "")
    assert "slower" not in tree.run() and tree.builds == 2


def test_it_says_that_a_build_has_failed(tree: Tree) -> None:
    assert "Their build has failed" in tree.run(BUILD_FAILS="1")


@pytest.mark.parametrize(
    ("package", "advice"), [("plyvel", "libleveldb-dev"), ("orjson", "Rust"), ("uvloop", "pip's message")]
)
def test_it_says_what_a_dependency_without_a_wheel_needs(package: str, advice: str, tree: Tree) -> None:
    output = f"╰─> [6 lines of output]\n× Failed to build installable wheels\n╰─> {package}"  # noqa: RUF001
    (tree.packages / "pip.py").write_text(f"raise SystemExit({output!r})", "utf-8")
    (said,) = {line for line in tree.run(status=1).splitlines() if "has no wheel for Python" in line}
    assert said.startswith(f"setup: {package} ") and advice in said


def test_it_goes_on_if_the_build_tools_cannot_be_downloaded(tree: Tree) -> None:
    for tool in ("mkdir", "mktemp", "tail", "awk"):
        (tree.top / "bin" / tool).symlink_to(shutil.which(tool))
    tree.add_program("bin/dpkg-deb", "")
    tree.add_program("bin/apt-get", "echo E: no network >&2; exit 100")
    printed = tree.run(CC="missing")
    assert "E: no network" in printed and "apt-get install gcc" in printed and tree.builds == 1
    assert "delete .venv/installed-*" in printed and not any((tree.top / ".cache").iterdir())
    has_headers = Path(sysconfig.get_config_var("INCLUDEPY"), "Python.h").exists()
    assert ("python3." not in printed.partition("for this build")[0]) == has_headers


def add_python(tree: Tree, name: str, minor: int, abiflags: str = "") -> None:
    """Add an interpreter that claims this version, and fails to make an environment."""
    claim = f"import ensurepip, sys, venv; sys.version_info, sys.abiflags = (3, {minor}), '{abiflags}'"
    tree.add_program(f"bin/{name}", f'[ "$1" = -c ] && exec {sys.executable} -c "{claim}; $2"')


def chosen_python(tree: Tree, **variables: str) -> str:
    """Return the interpreter with which setup.sh tries to make a new environment."""
    printed = tree.run(status=1, **variables)
    assert "making .venv" in printed, printed
    return printed.partition(" from ")[2].split()[0].removesuffix(";").removeprefix(f"{tree.top}/bin/")


@pytest.fixture
def bare_tree(tree: Tree) -> Tree:
    """A tree without an environment, whose setup.sh does not see the interpreters of this system."""
    shutil.rmtree(tree.top / ".venv")
    script = tree.top / "setup.sh"
    script.write_text(script.read_text().replace("/usr/bin/python", "/missing/python"))
    return tree


@pytest.mark.parametrize(("minor", "abiflags"), [(15, ""), (14, "t")])
def test_it_prefers_the_version_that_the_project_names(minor: int, abiflags: str, bare_tree: Tree) -> None:
    add_python(bare_tree, "python3", minor, abiflags)
    assert chosen_python(bare_tree) == "python3"
    add_python(bare_tree, "python3.14", 14)
    assert chosen_python(bare_tree) == "python3.14"
    assert chosen_python(bare_tree, PYTHON="python3") == "python3"
    (bare_tree.top / ".python-version").write_text(f"3.{minor}{abiflags}\n")
    assert chosen_python(bare_tree) == "python3"


def test_it_prefers_the_users_python(bare_tree: Tree) -> None:
    add_python(bare_tree, "python3", 14)
    add_python(bare_tree, "python3.14", 14)
    assert chosen_python(bare_tree) == "python3"
    assert "3.14 to 3.15 is needed, and python2 is not" in bare_tree.run(status=1, PYTHON="python2")


def test_it_finds_the_python_that_it_has_advised_to_install(bare_tree: Tree) -> None:
    add_python(bare_tree, "python3", 13)
    assert "`uv python install 3.14`" in bare_tree.run(status=1)
    add_python(bare_tree, "managed", 14)
    bare_tree.add_program("bin/uv", f'[ "$1 $2" = "python find" ] && echo {bare_tree.top}/bin/managed')
    assert chosen_python(bare_tree) == "managed"


def test_it_replaces_an_environment_whose_python_is_too_old(tree: Tree) -> None:
    add_python(tree, "python3", 14)
    add_python(tree, "old", 13)
    (tree.top / "bin/old").replace(tree.top / ".venv/bin/python")
    assert chosen_python(tree) == "python3"


def test_it_says_that_an_environment_keeps_its_python(tree: Tree) -> None:
    tree.add_program("bin/other", "echo Python 3.99")
    assert "PYTHON has no effect" in tree.run(PYTHON="other")


def test_on_a_mac(tree: Tree) -> None:
    tree.add_program("bin/uname", 'if [ "$1" = -s ]; then echo Darwin; else echo arm64; fi')
    add_python(tree, "python3", 15)
    if sys.version_info < (3, 15):
        tree.add_program("bin/cc", 'case "$*" in *-I/opt/homebrew/include*) ;; *) exit 1 ;; esac')
        assert "slower" not in tree.run()
    shutil.rmtree(tree.top / ".venv")
    assert "Python 3.14 is needed, and python3 is not" in tree.run(status=1, PYTHON="python3")
