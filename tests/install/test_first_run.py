"""The README's first commands, for a user without root on a Debian that has only git and Python."""

from __future__ import annotations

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

ENTER = """
set -e
mount --bind -o ro "$0" "$0"
mount --bind "$1" "$0/home"
mount -t tmpfs tmpfs "$0/run"
mount -t proc proc "$0/proc"
mount --rbind /dev "$0/dev"
for file in /etc/hosts /etc/resolv.conf /etc/ssl/certs/ca-certificates.crt; do
    mount --bind -o ro "$file" "$0$file"
done
exec chroot --userspec="$2:$2" "$0" bash -euc "$3"
"""
"""Runs a script in a read-only system, with this machine's view of the network."""

FIRST_RUN = """
cd ~/"my clone"
trap './cluster.sh stop' EXIT
./cluster.sh start
source .venv/bin/activate
quorumlog put greeting hello
[[ $(quorumlog get greeting --print-value-only) == hello ]]
[[ -z $(./setup.sh 2>&1) && -z $(ls "$TMPDIR") ]]
"""


@pytest.mark.parametrize("system", ["debian-12", "debian-12-gcc", "debian-13"])
def test_it_gets_the_compiled_modules(system: str, tmp_path: Path) -> None:
    if os.geteuid() or not Path(INSTALLED, system).exists():
        pytest.skip("needs root, and tests/install-servers")
    clone = copy_sources(tmp_path / "my clone")
    subprocess.run(["chown", "-R", f"{NOBODY}:{NOBODY}", tmp_path], check=True)
    environment = {name: value for name, value in os.environ.items() if name.startswith("PIP_INDEX")} | {
        "HOME": "/home",
        "PATH": "/usr/sbin:/usr/bin",
        "TMPDIR": "/run",
        "PIP_CERT": "/etc/ssl/certs/ca-certificates.crt",
        "QUORUMLOG_CLUSTER_PORT": str(port_block()),
    }
    command = [shutil.which("unshare"), "--mount", "sh", "-c", ENTER, Path(INSTALLED, system), tmp_path]
    options = {"env": environment, "stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
    done = subprocess.run([*command, str(NOBODY), FIRST_RUN], **options)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "warning" not in done.stderr  # which `start` gives if a member cannot load a module
    assert all(any(source.parent.glob(f"{source.stem}.*.so")) for source in clone.glob("[!.]*/**/*.pyx"))
    assert not any(clone.glob(".venv/lib/*/site-packages/plyvel.libs")), "the slow wheel"
    assert {path.name for path in tmp_path.iterdir()} == {clone.name, ".cache"}
    assert {path.name for path in (tmp_path / ".cache").iterdir()} <= {"pip"}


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
