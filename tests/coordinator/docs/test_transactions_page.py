"""Runs the examples of the pages about transactions with a real server, as the pages describe."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.error import URLError

import pytest

from coordinator.api.bodies import REQUEST_BYTES_MAX, STEPS_MAX, TAG_CHARACTERS_MAX, TAGS_MAX
from coordinator.coordinator import UNFINISHED_MAX
from coordinator.participants.client import ANSWER_BYTES_MAX
from coordinator.payloads import RESULTS_BYTES_MAX
from coordinator.storage.records import ATTEMPTS_KEPT_FIRST, ATTEMPTS_KEPT_LAST
from coordinator.storage.topics import URLS_MAX
from tests.coordinator.databases.servers import Postgres, Server
from tests.ports import free_ports

ROOT = Path(__file__).parents[3]
EXAMPLES = sorted((ROOT / "examples").glob("*/*.py"))
PAGE = (ROOT / "docs" / "transactions.md").read_text()
EXAMPLE_PAGES = [
    PAGE,
    *((ROOT / "docs" / name).read_text() for name in ("patterns.md", "outbox.md", "xa.md", "workflows.md")),
]
BIN = Path(sys.executable).parent
DEADLINE_S = 60.0
EXAMPLE_PORTS = [*(f"808{number}" for number in range(1, 10)), "8091", "8092"]


def test_the_pages_lead_to_every_example() -> None:
    """They show one durable function as it is, and link the other files. The README shows a saga."""
    text = "\n".join(EXAMPLE_PAGES)
    shown = re.findall(r"`(examples/\S+?)`[^`]*:\n\n```python\n(.*?)```", text, re.S)
    assert len(shown) == 1
    assert all(program == (ROOT / path).read_text() for path, program in shown)
    linked = set(re.findall(r"\]\(\.\./(examples/\S+?)\)", text))
    assert {path for path, _ in shown} | linked == {str(path.relative_to(ROOT)) for path in EXAMPLES}


def test_the_page_names_the_limits() -> None:
    table = PAGE.split("## Limits\n", 1)[1]
    limits = dict(re.findall(r"^\| (.+?) \| (.+?) \|$", table, re.M))
    assert limits == {
        "unfinished transactions": f"{UNFINISHED_MAX:,}; more are refused (429)",
        "steps of one transaction": f"{STEPS_MAX:,}",
        "its request, payloads included": f"{REQUEST_BYTES_MAX >> 20} MiB",
        "an answer of a participant": (
            f"{ANSWER_BYTES_MAX >> 10} KiB; of a larger one, only the status counts"
        ),
        "results of earlier steps in one payload": f"{RESULTS_BYTES_MAX >> 20} MiB",
        "tags": f"{TAGS_MAX}, of {TAG_CHARACTERS_MAX} characters",
        "URLs of a topic": f"{URLS_MAX}",
        "attempts in a timeline": f"the first {ATTEMPTS_KEPT_FIRST} and the last {ATTEMPTS_KEPT_LAST}",
    }


@pytest.mark.slow
def test_the_commands_print_what_the_pages_show(tmp_path: Path, servers: Callable[[Any], Server]) -> None:
    """A command is repeated until its output is right, because a slow machine may take longer than the
    example waits."""
    ports = dict(zip(EXAMPLE_PORTS, free_ports(len(EXAMPLE_PORTS)), strict=True))

    def on_free_ports(text: str) -> str:
        return re.sub(r"\b80(8[1-9]|9[12])\b", lambda port: str(ports[port[0]]), text)

    for path in EXAMPLES:
        copy = tmp_path / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(on_free_ports(path.read_text()))
    commands = [(shlex.split(on_free_ports(command)), on_free_ports(shown)) for command, shown in steps()]
    assert len(commands) > 10
    with ExitStack() as running:
        url = running.enter_context(coordinator(tmp_path))
        environment = os.environ | {"QUORUMLOG_COORDINATOR": url, "PYTHONPATH": str(ROOT)}
        environment["PATH"] = f"{BIN}:{environment['PATH']}"  # as `activate` does
        postgres = servers(Postgres)
        with closing(postgres.connect()) as connection:
            connection.autocommit = True
            connection.execute("CREATE DATABASE pages")  # other tests leave their tables in the usual one
        environment |= {"PGHOST": str(postgres.directory), "PGUSER": "test", "PGDATABASE": "pages"}
        for command, _ in commands:
            if command[-1] == "&":
                running.enter_context(process(command[:-1], tmp_path, environment))
        for port in (*ports.values(), int(url.rpartition(":")[2])):
            wait_until_listening(port)
        for command, shown in commands:
            deadline = time.monotonic() + DEADLINE_S
            while command[-1] != "&":
                printed = run(command, tmp_path, environment)
                if is_printed(shown, printed):
                    break
                assert time.monotonic() < deadline, f"$ {shlex.join(command)}\n{printed}"


def steps() -> Iterator[tuple[str, str]]:
    """Yield each command of the pages with the output that they show."""
    for block in re.findall(r"^```console\n(.*?)^```", "\n".join(EXAMPLE_PAGES), re.M | re.S):
        for step in re.split(r"^\$ ", block, flags=re.M)[1:]:
            command, _, shown = step.partition("\n")
            yield command, shown


@contextmanager
def coordinator(directory: Path) -> Iterator[str]:
    """Run one member, and yield the address of its coordinator."""
    client, peer, transactions = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    options = {
        "--name": "n1",
        "--listen-client-urls": client,
        "--listen-peer-urls": peer,
        "--listen-coordinator-urls": transactions,
        "--participant-allow": "127.0.0.1",
    }
    command = [str(BIN / "quorumlog"), "serve", *(word for option in options.items() for word in option)]
    with process(command, directory, dict(os.environ)):
        yield transactions


@contextmanager
def process(command: list[str], directory: Path, environment: dict[str, str]) -> Iterator[None]:
    with (directory / "log").open("ab") as log:
        started = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
    try:
        yield
    finally:
        started.terminate()
        started.wait(DEADLINE_S)


def wait_until_listening(port: int) -> None:
    """Wait, so that no call is refused and repeated after a pause."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        with socket.socket() as client:
            if not client.connect_ex(("127.0.0.1", port)):
                return
        assert time.monotonic() < deadline, f"nobody listens on port {port}"
        time.sleep(0.05)


def run(arguments: list[str], directory: Path, environment: dict[str, str]) -> str:
    if arguments[0] == "curl":  # some machines do not have curl
        body = arguments[2].encode() if arguments[1] == "-d" else None
        try:
            with urllib.request.urlopen(arguments[-1], body, timeout=DEADLINE_S) as answer:  # noqa: S310 - http
                return str(answer.read().decode())
        except URLError as error:
            return str(error)
    done = subprocess.run(
        arguments, cwd=directory, env=environment, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr


def is_printed(shown: str, printed: str) -> bool:
    """Whether the output contains all shown lines in this order. Times and ids may differ, and "..." stands
    for more lines."""
    lines = map(without_numbers, printed.splitlines())
    return all(without_numbers(line) in lines for line in shown.splitlines() if line != "...")


def without_numbers(line: str) -> str:
    return re.sub(r"[0-9a-f]{32}|[\d.:]+( (ms|s|min))?", "0", " ".join(line.split()))
