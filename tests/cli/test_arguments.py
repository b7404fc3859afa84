"""The syntax of the command line, without any request."""

import argparse
import os
import re
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import prefix_range
from quorumlog_cli.console.arguments import (
    ENDPOINTS_VARIABLE,
    count,
    duration_s,
    endpoints_text,
    lease_id,
    to_bytes,
    whole_seconds,
)
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.main import COMMAND_NAMES, build_parser, find_command, main
from tests.cli.helpers import assert_one_line, quorumlog


def parse(*arguments: str) -> argparse.Namespace:
    return build_parser().parse_args(arguments)


def test_an_empty_variable_names_no_endpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog_cli.cluster.defaults.is_listening", lambda _: True)
    for nothing in ("", "\r"):
        monkeypatch.setenv(ENDPOINTS_VARIABLE, nothing)
        assert endpoints_text(parse("get", "k")) == "127.0.0.1:2379"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("arguments", "key", "value"),
    [
        (("put", "k"), "k", None),
        (("put", "k", "v"), "k", "v"),
        (("put", "k", "--prev-kv", "v"), "k", "v"),
        (("put", "--lease", "1f", "k", "v"), "k", "v"),
        (("put", "k", "--lease=1f", "v"), "k", "v"),
        (("put", "k", "-"), "k", "-"),
        (("put", "k", "-5"), "k", "-5"),
        (("put", "k", ""), "k", ""),
        (("put", "--", "-k", "--prev-kv"), "-k", "--prev-kv"),
        (("put", "k", "-o", "json", "v", "--timeout", "3"), "k", "v"),
        (("put", "k", "-ojson", "v"), "k", "v"),
    ],
)
def test_options_stand_anywhere(arguments: tuple[str, ...], key: str, value: str | None) -> None:
    args = parse(*arguments)
    assert (args.key, args.value) == (key, value)


def test_global_options_stand_before_or_after_the_command() -> None:
    before = parse("--endpoints", "e:1", "--timeout", "2", "-o", "json", "get", "k")
    after = parse("get", "k", "--endpoints", "e:1", "--timeout", "2", "-o", "json")
    assert (before.endpoints, before.timeout, before.output) == ("e:1", 2.0, "json")
    assert (after.endpoints, after.timeout, after.output) == ("e:1", 2.0, "json")


def test_the_command_is_found_without_parsing() -> None:
    assert find_command(["--endpoints", "serve", "-o", "json", "get", "serve"]) == "get"
    assert find_command(["--endpoints=x", "serve"]) == "serve"
    assert find_command(["--version"]) is None


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_help_is_about_the_command_that_follows_or_about_all(
    flag: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for arguments, says in (
        ([flag], "hand leadership to another member"),
        ([flag, "get"], "KEY [RANGE_END]"),
    ):
        with pytest.raises(SystemExit):
            main(arguments)
        assert says in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "seconds"), [("5", 5), ("2.5s", 2.5), ("500ms", 0.5), ("2m", 120), (".5", 0.5), ("1.", 1)]
)
def test_durations(text: str, seconds: float) -> None:
    assert duration_s(text) == seconds


@pytest.mark.parametrize("text", ["0", "-1", "x", "25h", "1e3", "nan", "inf", "", "99999999999"])
def test_durations_refused(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="up to 86400 s"):
        duration_s(text)


def test_whole_seconds() -> None:
    assert [whole_seconds(text) for text in ("10", "10s", "10 S", "2m", "0")] == [10, 10, 10, 120, 0]
    for text in ("1.5", "500ms", "-1", "x", "", "9223372036854775808"):
        with pytest.raises(argparse.ArgumentTypeError, match="is not a whole number"):
            whole_seconds(text)


def test_numbers_have_limits() -> None:
    assert count("9223372036854775807") == 2**63 - 1
    assert lease_id("7fffffffffffffff") == 2**63 - 1
    for text in ("-1", "9223372036854775808", "x", "\u0662", "1" * 5000):
        with pytest.raises(argparse.ArgumentTypeError):
            count(text)
    for text in ("-1", "8000000000000000", "x", ""):
        with pytest.raises(argparse.ArgumentTypeError):
            lease_id(text)


@pytest.mark.parametrize("text", ["6b31", "6B31", "0x6b31", "\\x6b\\x31"])
def test_hex_forms(text: str) -> None:
    assert to_bytes(text, is_hex=True) == b"k1"


@pytest.mark.parametrize("text", ["6", "zz", "6b3", "k"])
def test_hex_refused(text: str) -> None:
    with pytest.raises(UsageError, match="hexadecimal"):
        to_bytes(text, is_hex=True)


@given(st.binary(max_size=40))
def test_hex_round_trip(data: bytes) -> None:
    assert to_bytes(data.hex(), is_hex=True) == data


@given(st.binary(max_size=40).filter(lambda data: b"\0" not in data))
def test_an_argument_keeps_its_bytes(data: bytes) -> None:
    assert to_bytes(os.fsdecode(data), is_hex=False) == data


@given(st.binary(max_size=6), st.lists(st.binary(max_size=8)))
def test_prefix_range_holds_exactly_the_keys_with_the_prefix(prefix: bytes, keys: list[bytes]) -> None:
    low, end = prefix_range(prefix)
    for key in [*keys, prefix, prefix + b"\xff", prefix + b"\0", prefix[:-1]]:
        inside = key >= low and (end == b"\0" or key < end)
        assert inside == (key.startswith(prefix) and key != b"")


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ((), "COMMAND"),
        (("frob",), "there is no command 'frob'"),
        (("get",), "KEY"),
        (("get", "a", "b", "c"), "unrecognized arguments: c"),
        (("get", ""), "KEY must not be empty"),
        (("get", "b", "a"), "greater than KEY"),
        (("get", "a", "--prefix", "--from-key"), "are mutually exclusive"),
        (("get", "a", "b", "--prefix"), "RANGE_END cannot be used with"),
        (("get", "a", "--limit", "-1"), "--limit"),
        (("get", "a", "--rev", "x"), "--rev"),
        (("get", "a", "--order", "up"), "ASCEND"),
        (("get", "a", "--sort-by", "size"), "MODIFY"),
        (("get", "a", "--consistency", "x"), "--consistency"),
        (("get", "a", "--hex"), "hexadecimal"),
        (("get", "a", "--lim", "3"), "--lim"),
        (("get", "a", "--timeout", "0"), "not a time"),
        (("get", "a", "--endpoints", "nowhere"), "not host:port"),
        (("get", "a", "-o", "yaml"), "yaml"),
        (("put", "k", "v", "--from-file", "f"), "not both"),
        (("put", "k", "v", "--ignore-value"), "cannot be used with a value"),
        (("put", "k", "--from-file", "/nonexistent"), "cannot read /nonexistent: No such file"),
        (("put", "k", "--from-file", "/"), "cannot read /: Is a directory"),
        (("put", "k", "v", "--lease", "x"), "lease id"),
        (("txn",), "empty"),
        (("txn", "--then", "put k v", "--file", "f"), "not both"),
    ],
)
def test_usage_errors_are_one_line_and_status_2(arguments: tuple[str, ...], reason: str) -> None:
    assert_one_line(quorumlog(*arguments), 2, reason, "--help")


@pytest.mark.parametrize(
    ("arguments", "command", "says"),
    [
        (("fault", "heal", "--data-dir", "d", "n2"), " fault heal", "unrecognized arguments: n2"),
        (("txn", "--ack", "leader"), " txn", "unrecognized arguments: --ack leader"),
        (("get", "a", "b", "--", "--", "c"), " get", "unrecognized arguments: -- c"),
        (("put", "--bad", "k", "v"), " put", "unrecognized arguments: --bad"),
        (("--bad", "get", "k"), "", "unrecognized arguments: --bad"),
        (("ack", "set"), " ack set", "no settings were given"),
        (("ack", "set", "--replicas", "1", "--off"), " ack set", ""),
        (("ack", "labels", "n1", "zone"), " ack labels", ""),
    ],
)
def test_a_usage_error_names_the_command_and_the_wrong_argument(
    arguments: tuple[str, ...], command: str, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        status: object = main(arguments)
    except SystemExit as end:
        status = end.code
    said = capsys.readouterr().err
    assert status == 2 and said.count("\n") == 1
    assert said.startswith(f"quorumlog{command}: {says}")
    assert said.endswith(f" (try 'quorumlog{command} --help')\n") and (not says or f": {says} (try" in said)


@pytest.mark.slow
def test_a_value_without_end_is_refused() -> None:
    with open("/dev/zero", "rb") as endless:
        assert_one_line(quorumlog("put", "k", stdin=endless), 2, "larger than 64 MiB")


@pytest.mark.parametrize(
    "command",
    ["", "put", "get", "del", "txn", "watch", "status", "members", "member", "move-leader", "serve"],
)
def test_help(command: str) -> None:
    outcome = quorumlog(*filter(None, [command, "--help"]))
    assert outcome.status == 0 and outcome.stderr == ""
    assert "example" in outcome.text or not command
    assert max(map(len, outcome.text.splitlines())) <= 110


def test_the_help_lists_each_command_once_and_before_the_options() -> None:
    groups = build_parser().format_help().partition("\noptions:\n")[0].partition("\nfirst steps:\n")[2]
    listed = re.findall(r"^  (\S+)", groups, re.MULTILINE)
    assert listed[:5] == ["cluster", "put", "get", "demo", "bench"]
    assert sorted(listed) == sorted(COMMAND_NAMES)


@pytest.mark.parametrize("command", ["lock", "elect", "watch"])
def test_the_usage_shows_where_a_program_stands(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main([command, "--help"])
    assert capsys.readouterr().out.partition("\n\n")[0].endswith(" [-- PROGRAM ...]")


@pytest.mark.slow
def test_help_and_usage_errors_do_not_import_grpc_or_the_server() -> None:
    script = (
        "import sys\n"
        "from quorumlog_cli.main import main\n"
        "for args in (['--help'], ['get', '--help'], ['get'], ['--version']):\n"
        "    try: main(args)\n"
        "    except SystemExit: pass\n"
        "loaded = {'grpc', 'google.protobuf', 'asyncio', 'plyvel', 'uvloop', 'raft'} & set(sys.modules)\n"
        "sys.exit(f'loaded: {loaded}' if loaded else 0)\n"
    )
    finished = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr


@pytest.mark.slow
def test_the_client_does_not_import_the_server() -> None:
    script = (
        "import sys\n"
        "from kvstore.client import *\n"
        "loaded = {'raft', 'plyvel', 'kvstore.store'} & set(sys.modules)\n"
        "sys.exit(f'loaded: {loaded}' if loaded else 0)\n"
    )
    finished = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr


@pytest.mark.parametrize(
    ("typed", "clean"),
    [
        ("get k --timeout=10\u00a0S -o JSON --consistency S", "get k --timeout 10 -o json --consistency s"),
        ("get k --order descend --limit=5\r", "get k --order DESCEND --limit 5"),
        ("put k v --ack-stage Applied", "put k v --ack-stage applied"),
        ("ack set --require=\u00a0zone\u00a0=dr:1\r", "ack set --require zone=dr:1"),
        ("ack labels n1 zone=dr\r", "ack labels n1 zone=dr"),
        ("member add n --peer-urls=http://a:1,", "member add n --peer-urls http://a:1"),
        ("fault slow --data-dir d 1S", "fault slow --data-dir d 1000"),
        ("fault flaky --data-dir d 5\u00a0%", "fault flaky --data-dir d 5"),
        ("tx list --status Failed --stuck=2\u00a0H", "tx list --status failed --stuck 120m"),
    ],
)
def test_options_as_people_type_them(typed: str, clean: str) -> None:
    parsed = [build_parser(line.split(" ")[0]).parse_args(line.split(" ")) for line in (typed, clean)]
    assert parsed[0] == parsed[1]


@pytest.mark.parametrize(
    ("command", "term"), [((), "Raft-replicated log"), (("ack",), "Semi-sync replication")]
)
def test_the_help_names_the_concept_before_any_option(command: tuple[str, ...], term: str) -> None:
    _usage, description, *_ = quorumlog(*command, "--help").text.split("\n\n")
    assert term in description


def test_a_missing_dependency_is_named_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "shtab", None)
    assert main(["completion", "bash"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "shtab" in line and "pip install" in line
