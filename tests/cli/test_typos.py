"""Mistyped commands and options, and the words of other programs."""

import pytest

from quorumlog_cli.console.typos import did_you_mean
from quorumlog_cli.main import build_parser, main, normalize_help_arguments

COMMANDS = ("put", "get", "del", "txn", "compact", "status", "members", "member", "snapshot")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("delete", "del"),
        ("remove", "del"),
        ("gte", "get"),
        ("GET", "get"),
        ("snap", "snapshot"),
        ("backup", "snapshot save"),
        ("compaction", "compact"),
        ("frob", None),
        ("mem", "member"),
        ("", None),
    ],
)
def test_the_nearest_command(typed: str, meant: str | None) -> None:
    assert did_you_mean(typed, COMMANDS) == (f": did you mean '{meant}'?" if meant else "")


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("delete user/ --prefix", "quorumlog: there is no command 'delete': did you mean 'del'?"),
        ("del user/ --prefx", "quorumlog del: unrecognized arguments: --prefx: did you mean '--prefix'?"),
        ("get k --lim=3", "quorumlog get: unrecognized arguments: --lim=3: did you mean '--limit'?"),
        (
            "put k two words",
            "quorumlog put: unrecognized arguments: words: an argument with spaces needs quotes",
        ),
        (
            "lock backup ./backup.sh",
            "quorumlog lock: unrecognized arguments: ./backup.sh: "
            "put -- before a program, and quotes around a name with spaces",
        ),
        (
            "status http://127.0.0.1:1",
            "quorumlog status: unrecognized arguments: http://127.0.0.1:1: "
            "did you mean '--endpoints http://127.0.0.1:1'?",
        ),
        (
            "put k -Xmx2g",
            "quorumlog put: unrecognized arguments: -Xmx2g: "
            "put -- before an argument that begins with a dash",
        ),
        ("status -x", "quorumlog status: unrecognized arguments: -x"),
        ("start", "quorumlog: there is no command 'start': did you mean 'cluster start'?"),
        ("member rm n1", "quorumlog member: there is no command 'rm': did you mean 'remove'?"),
    ],
)
def test_a_typo_sends_nothing_and_gets_a_hint(
    line: str, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        main(line.split())
    assert end.value.code == 2
    assert capsys.readouterr().err.startswith(says + " (try ")


def test_help_and_version_are_commands_too() -> None:
    assert normalize_help_arguments(["version"]) == ["--version"]
    assert normalize_help_arguments(["help"]) == ["--help"]
    assert normalize_help_arguments(["-o", "json", "help", "member", "add"]) == [
        "-o",
        "json",
        "member",
        "add",
        "--help",
    ]
    assert normalize_help_arguments(["get", "help"]) == ["get", "help"]
    assert normalize_help_arguments(["-h"]) == normalize_help_arguments(["--help", "help"]) == ["--help"]
    assert normalize_help_arguments(["-h", "snapshot", "save"]) == ["snapshot", "save", "--help"]
    assert normalize_help_arguments(["-o", "json", "-h", "lock", "a", "--", "b"]) == [
        "-o",
        "json",
        "lock",
        "a",
        "--help",
    ]
    assert normalize_help_arguments(["put", "-h"]) == ["put", "-h"]


def test_the_options_of_etcdctl() -> None:
    for line in ("get k -w json --command-timeout 3s", "-w json --command-timeout=3s get k"):
        args = build_parser("get").parse_args(line.split())
        assert (args.output, args.timeout) == ("json", 3.0)
