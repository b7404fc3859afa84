"""Users for tests of authentication, set up with etcdctl on etcd or on quorumlog."""

import subprocess
from typing import Final

from tests.support.etcd import ETCDCTL

ROOT_PASSWORD: Final = "root:s3cret"
APP_PASSWORD: Final = "app-s3crét"
ROOT: Final = f"root:{ROOT_PASSWORD}"
APP: Final = f"app:{APP_PASSWORD}"


def etcdctl(endpoint: str, *arguments: str, stdin: str = "") -> str:
    """Run etcdctl as root, and return its output."""
    command = [
        ETCDCTL,
        "--endpoints",
        endpoint,
        "--user",
        ROOT,
        "--dial-timeout=60s",
        "--command-timeout=60s",
    ]
    done = subprocess.run(
        [*command, *arguments], input=stdin, capture_output=True, text=True, timeout=120, env={}
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def add_users(endpoint: str, prefix: str = "app/") -> None:
    """Add root, and the user app, who may read and write the keys that begin with `prefix`."""
    for arguments in (
        ("user", "add", "root", "--new-user-password", ROOT_PASSWORD),
        ("role", "add", "root"),
        ("user", "grant-role", "root", "root"),
        ("user", "add", "app", "--new-user-password", APP_PASSWORD),
        ("role", "add", "app"),
        ("role", "grant-permission", "app", "--prefix", "readwrite", prefix),
        ("user", "grant-role", "app", "app"),
    ):
        etcdctl(endpoint, *arguments)


def require_login(endpoint: str, prefix: str = "app/") -> None:
    """Add the users, and turn authentication on."""
    add_users(endpoint, prefix)
    etcdctl(endpoint, "auth", "enable")
