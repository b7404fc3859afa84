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


def launch(stack, *arguments):
    command = [sys.executable, "-m", "tests.raft.row_machine.member", *arguments]
    process = stack.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )
    stack.callback(process.kill)
    return process


@pytest.mark.slow
def test_a_cluster_that_is_lost_under_load_is_recovered_from_a_backup_or_a_survivor(tmp_path):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]

    def grow(first, name):
        members = [first]
        for number in (1, 2):
            members.append(launch(stack, tmp_path / f"{name}{number}", addresses[number], addresses[0]))
            ask(first, "admit", addresses[number])
        return members

    with ExitStack() as stack:
        first = launch(stack, tmp_path / "old0", addresses[0])
        ask(first, "fill", ROWS)
        members = grow(first, "old")
        ask(first, "load", ROWS, 8)
        digest, paid_meanwhile = ask(first, "back up", str(tmp_path / "backup"))["saved"]
        assert paid_meanwhile > 100
        counted = [ask(members[2], "count")["count"] for _ in range(5)][-1]
    with ExitStack() as stack:
        first = launch(stack, tmp_path / "new0", addresses[0], "", tmp_path / "backup")
        assert {ask(each, "status")["digest"] for each in grow(first, "new")} == {digest}
        assert ask(first, "sum")["sum"] == 100 * ROWS
    with ExitStack() as stack:
        survivor = launch(stack, tmp_path / "last", addresses[2], "", tmp_path / "old2")
        assert ask(survivor, "count")["count"] == counted + 1
        assert ask(survivor, "sum")["sum"] == 100 * ROWS


@pytest.mark.slow
def test_a_member_that_is_added_killed_or_wiped_under_load_ends_with_the_same_digest(tmp_path):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(4)]

    def start(number):
        return launch(stack, tmp_path / str(number), addresses[number], *addresses[: bool(number)])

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
        assert max(state["mib"] for state in states) < 250
        assert ask(members[-1], "sum")["sum"] == 100 * ROWS
