"""Where the commands get a user and a password, and what they say when they are refused."""

import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.console.login import Credentials, credentials
from quorumlog_cli.main import build_parser, find_command
from tests.cli.helpers import assert_one_line, ok, quorumlog
from tests.support.etcd import running_etcd
from tests.support.users import APP, APP_PASSWORD, ROOT, require_login


@pytest.fixture(autouse=True)
def _no_terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file").write_bytes(b"\xef\xbb\xbf in file\r\nsecond line\n")
    Path("empty").touch()
    for stream in ("stdin", "stderr"):
        monkeypatch.setattr(sys, stream, None)


def found(line: str, monkeypatch: pytest.MonkeyPatch) -> Credentials:
    """Return the credentials of a command line that may begin with variables."""
    words = line.split()
    monkeypatch.setattr(os, "environ", dict(word.split("=") for word in words if word.startswith("QUORUM")))
    words = [word for word in words if not word.startswith("QUORUM")]
    return credentials(build_parser(find_command(words)).parse_args(words))


@pytest.mark.parametrize(
    ("line", "user", "password"),
    [
        ("get k", "", ""),
        ("get k --user ada:a:b", "ada", "a:b"),
        ("--user ada --password pw get k", "ada", "pw"),
        ("--user a:da get k --password pw", "a:da", "pw"),
        ("--password-file file get k --user ada", "ada", " in file"),
        ("QUORUMLOG_USER=ada:pw get k", "ada", "pw"),
        ("QUORUMLOG_USER=ada QUORUMLOG_PASSWORD=pw get k", "ada", "pw"),
        ("QUORUMLOG_USER=ada QUORUMLOG_PASSWORD_FILE=file get k", "ada", " in file"),
        ("QUORUMLOG_USER=ada:old get k --password new", "ada", "new"),
        ("QUORUMLOG_USER=ada QUORUMLOG_PASSWORD=pw get k --user bob:other", "bob", "other"),
        ("QUORUMLOG_USER=ada QUORUMLOG_PASSWORD=pw get k --user=", "", ""),
    ],
)
def test_sources(line: str, user: str, password: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert found(line, monkeypatch) == Credentials(user, password)


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("get k --password s3cret", "needs --user"),
        ("get k --user :s3cret", "user name is empty"),
        ("get k --user ada", "no password was given"),
        ("QUORUMLOG_USER=bob:s3cret get k --user ada", "no password was given"),
        ("get k --user ada --password s3cret --password-file file", "not both"),
        ("get k --user ada --password-file missing", "cannot read the password file"),
        ("get k --user ada --password-file empty", "is empty"),
        ("get k --user ada --password-file /dev/zero", "larger than"),
        ("get k --user ada:s3cret\udcff", "not UTF-8"),
    ],
)
def test_mistakes(line: str, says: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match=says) as caught:
        found(line, monkeypatch)
    assert "s3cret" not in str(caught.value)


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The endpoint of an etcd that requires a login."""
    with running_etcd(tmp_path_factory.mktemp("guarded")) as member:
        require_login(member.endpoint)
        yield member.endpoint


@pytest.mark.slow
def test_commands_log_in_to_etcd(guarded: str) -> None:
    def run(*arguments: str):
        return quorumlog(*arguments, "--timeout=50", endpoints=guarded)

    assert ok(run("put", "app/k", "v", "--user", APP)) == "OK\n"
    assert ok(run("--user", ROOT, "get", "app/k")) == "app/k\nv\n"
    assert_one_line(run("get", "app/k"), 1, "requires a user", "log in with --user")
    assert_one_line(run("put", "k", "v", "--user", APP), 1, "permission denied", "such as root")
    for command in ("status", "doctor", "top", "members", "defrag"):
        wrong = run(command, "--user", "app:wr0ng")
        assert_one_line(wrong, 1, "invalid user ID or password", "log in with --user")
        assert "wr0ng" not in wrong.stderr
    assert "may not read their records" in run("doctor", "--user", APP).text
    assert "may not read their records" not in run("doctor", "--user", ROOT).text


@pytest.mark.slow
def test_the_prompt_leaves_standard_input_to_the_value(guarded: str) -> None:
    ours, theirs = pty.openpty()
    # The shell makes the terminal its controlling one, and pipes a value into the command.
    script = 'exec 2>"$1" 3<"$1"; shift; echo piped | "$@"'
    put = [sys.executable, "-m", "quorumlog", "put", "app/p", "--user=app", "--timeout=50"]
    command = ["bash", "-c", script, "-", os.ttyname(theirs), *put, "--endpoints", guarded]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process,
        open(ours, "r+b", buffering=0) as terminal,
    ):
        assert terminal.read(1) == b"P"
        terminal.write(APP_PASSWORD.encode() + b"\n")
        assert process.communicate(timeout=60)[0] == b"OK\n"
        assert terminal.read(1000).strip() == b"assword of app:"
    os.close(theirs)
    got = quorumlog("get", "app/p", "--print-value-only", "--user", APP, "--timeout=50", endpoints=guarded)
    assert ok(got) == "piped\n"
