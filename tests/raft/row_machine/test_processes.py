"""A million rows on real processes."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.ports import free_ports

ROWS = 1_000_000


def ask(process, *request):
    print(json.dumps(request), file=process.stdin, flush=True)
    return json.loads(process.stdout.readline())


@pytest.mark.slow
def test_a_member_that_is_added_killed_or_wiped_under_load_ends_with_the_same_digest(tmp_path):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(4)]

    def start(number):
        seed = addresses[:1] if number else []
        command = [sys.executable, "-m", "tests.raft.row_machine.member", tmp_path / str(number)]
        process = stack.enter_context(
            subprocess.Popen(
                [*command, addresses[number], *seed], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
        )
        stack.callback(process.kill)
        return process

    def add(number):
        process = start(number)
        paid = ask(first, "status")["paid"]
        assert ask(first, "admit", addresses[number])["paid"] > paid
        return process

    with ExitStack() as stack:
        first = start(0)
        ask(first, "fill", ROWS)
        ask(first, "load", ROWS, 8)
        killed, wiped = add(1), add(2)
        killed.kill()
        killed.wait()
        killed = start(1)
        ask(killed, "status")
        wiped_id = ask(wiped, "status")["id"]
        wiped.kill()
        wiped.wait()
        shutil.rmtree(tmp_path / "2")
        ask(first, "remove", wiped_id)
        members = [first, killed, add(3)]
        ask(first, "load", ROWS, 0)
        states = [ask(each, "status") for each in members]
        assert {(state["digest"], state["rows"]) for state in states} == {(states[0]["digest"], ROWS)}
        assert max(state["mib"] for state in states) < 200
        assert ask(members[-1], "sum")["sum"] == 100 * ROWS
