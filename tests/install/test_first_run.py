"""The README's first commands, for a user without root on a Debian that has only git and a current Python."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ports import port_block
from tests.support.servers.process import INSTALLED
from tools.release.build import copy_sources

pytestmark = pytest.mark.slow

NOBODY = 65534
CLONE = "my clone"
PYTHON_3_14 = Path(INSTALLED, "python-3.14")
PYTHON_3_15 = Path(INSTALLED, "python-3.15")

ENTER = """
set -e
mkdir -p "$0$4"
mount --bind -o ro "$0" "$0"
if [ -n "$4" ]; then
    mount --bind -o ro "$4" "$0$4"
    mount --bind /dev/null "$0/usr/bin/$(readlink "$0/usr/bin/python3")"
fi
mount --bind "$1" "$0/home"
mount -t tmpfs tmpfs "$0/run"
mount -t proc proc "$0/proc"
mount --rbind /dev "$0/dev"
for file in /etc/hosts /etc/resolv.conf /etc/ssl/certs/ca-certificates.crt; do
    mount --bind -o ro "$file" "$0$file"
done
exec chroot --userspec="$2:$2" "$0" bash -euc "$3"
"""
"""Runs a script in a read-only system, with this machine's view of the network. If a directory with another
Python is given, the system's own no longer runs."""

FIRST_RUN = """
trap './cluster.sh stop' EXIT
./cluster.sh start
source .venv/bin/activate
quorumlog put greeting hello
[[ $(quorumlog get greeting --print-value-only) == hello ]]
[[ -z $(./setup.sh 2>&1) && -z $(ls "$TMPDIR") ]]
"""


def first_run(
    system: str, home: Path, script: str, python: Path | None = None
) -> subprocess.CompletedProcess:
    """Run a script in a new clone. `python` is a directory whose Python is then the only one."""
    if os.geteuid() or not Path(INSTALLED, system).exists() or not (python is None or python.exists()):
        pytest.skip("needs root, and tests/install-servers")
    copy_sources(home / CLONE)
    subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", home], check=True)
    environment = {name: value for name, value in os.environ.items() if name.startswith("PIP_INDEX")} | {
        "HOME": "/home",
        "PATH": f"{python}/bin:/usr/sbin:/usr/bin" if python else "/usr/sbin:/usr/bin",
        "TMPDIR": "/run",
        "PIP_CERT": "/etc/ssl/certs/ca-certificates.crt",
        "MATURIN_NO_INSTALL_RUST": "1",  # or the build of orjson would try to download Rust
        "QUORUMLOG_CLUSTER_PORT": str(port_block()),
    }
    command = [shutil.which("unshare"), "--mount", "sh", "-c", ENTER, Path(INSTALLED, system), home]
    options = {"env": environment, "stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
    return subprocess.run([*command, str(NOBODY), f'cd ~/"{CLONE}"\n{script}', python or ""], **options)


def assert_compiled(done: subprocess.CompletedProcess, clone: Path) -> None:
    assert done.returncode == 0, done.stdout + done.stderr
    assert "warning" not in done.stderr  # which `start` gives if a member cannot load a module
    assert all(any(source.parent.glob(f"{source.stem}.*.so")) for source in clone.glob("[!.]*/**/*.pyx"))


@pytest.mark.parametrize("system", ["debian-12", "debian-12-gcc", "debian-13"])
def test_it_gets_the_compiled_modules(system: str, tmp_path: Path) -> None:
    assert_compiled(first_run(system, tmp_path, FIRST_RUN, PYTHON_3_14), tmp_path / CLONE)
    assert {path.name for path in tmp_path.iterdir()} == {CLONE, ".cache"}
    assert {path.name for path in (tmp_path / ".cache").iterdir()} <= {"pip"}


@pytest.mark.parametrize("system", ["debian-12", "debian-13"])
def test_with_debians_own_python_it_says_how_to_get_another(system: str, tmp_path: Path) -> None:
    done = first_run(system, tmp_path, "./cluster.sh start")
    (said,) = done.stderr.splitlines()
    assert done.returncode == 1 and "`uv python install 3.14`" in said
    assert not (tmp_path / CLONE / ".venv").exists()


def test_python_3_15_is_enough(tmp_path: Path) -> None:
    """Also for the tools of the tests, and for pip's own choice of the dependencies."""
    script = f"""{FIRST_RUN}
        pip install --quiet --dry-run --ignore-installed .
        ./tests/run tests/raft/storage -m 'not slow'
    """
    assert_compiled(first_run("debian-13", tmp_path, script, PYTHON_3_15), tmp_path / CLONE)
    assert (tmp_path / CLONE / ".venv/lib/python3.15").exists()


def test_a_dependency_without_a_wheel_is_explained(tmp_path: Path) -> None:
    """orjson's wheels for Python 3.15 need a newer glibc than that of Debian 12."""
    done = first_run("debian-12-gcc", tmp_path, "./cluster.sh start", PYTHON_3_15)
    *_, reason, other_way = done.stderr.splitlines()
    assert done.returncode == 1, done.stderr
    assert "orjson has no wheel for Python 3.15" in reason and "Rust" in reason, done.stderr
    assert "uv python install 3.14" in other_way


def test_without_the_compiled_modules_their_tests_are_skipped(tmp_path: Path) -> None:
    def run_pytest(*arguments: str) -> str:
        command = [sys.executable, "-m", "pytest", "-q", "-m", "not slow", *arguments]
        environment = os.environ | {"CI": "false", "PYTHONPATH": f"{clone}:{clone}/packages/client"}
        done = subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout
        return done.stdout

    clone = copy_sources(tmp_path / "clone")
    run_pytest("--collect-only", "tests")
    printed = run_pytest("--part=basic", "tests/ngrpc", "tests/raft/storage", "tests/kvstore/mvcc")
    assert "tests/ngrpc/test_client.py needs the compiled modules" in printed
