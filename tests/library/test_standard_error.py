"""A stalled reader of standard error blocks neither the work of a process nor its exit."""

import logging
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from quorumlog import _standard_error
from quorumlog._standard_error import BATCH_BYTES, LAST_BYTES, QUEUE_BYTES_MAX, QueuedWriter
from tests.support.stalled_pipe import lines_until, stalled_pipe

LINE_BYTES = 1000


def numbered(number: int) -> bytes:
    return b"%0*d\n" % (LINE_BYTES - 1, number)


def check_gaps_are_reported(lines: list[str], count: int) -> int:
    """Check that `count` numbered lines are in order, with a warning in each gap. Return how many it has."""
    expected = lost = 0
    for line in lines:
        if warning := re.match(r"lost (\d+) log lines", line):
            expected, lost = expected + int(warning[1]), lost + int(warning[1])
        else:
            assert int(line) == expected
            expected += 1
    assert expected == count
    return lost


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_full_queue_loses_its_oldest_lines_and_reports_them(is_blocking: bool) -> None:
    count = 3 * QUEUE_BYTES_MAX // LINE_BYTES
    with stalled_pipe() as (reader, pipe):
        os.set_blocking(pipe.fileno(), is_blocking)
        writer = QueuedWriter(pipe.fileno(), logging.Formatter())
        for number in range(count):
            writer.write(numbered(number))
        lost = writer.lost_lines
        lines = lines_until(reader, numbered(count - 1).decode().strip())
        writer.finish()
    assert check_gaps_are_reported(lines, count) == lost == writer.lost_lines
    assert -LINE_BYTES < (count - lost) * LINE_BYTES - QUEUE_BYTES_MAX < BATCH_BYTES + LINE_BYTES


def test_a_line_larger_than_the_queue_is_written(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(_standard_error, "DRAIN_S_MAX", 120)
    line = b"x" * 2 * QUEUE_BYTES_MAX + b"\n"
    with open(tmp_path / "log", "wb") as file:
        writer = QueuedWriter(file.fileno(), logging.Formatter())
        writer.write(line)
        writer.finish()
        writer.write(b"while Python shuts down\n")
    assert (tmp_path / "log").read_bytes() == line + b"while Python shuts down\n"


def test_lines_that_cannot_be_written_are_counted(monkeypatch) -> None:
    monkeypatch.setattr(_standard_error, "DRAIN_S_MAX", 120)
    with stalled_pipe() as (reader, pipe):
        reader.close()
        writer = QueuedWriter(pipe.fileno(), logging.Formatter())
        writer.write(b"one\ntwo\n")
        writer.finish()
    assert writer.lost_lines == 2


def test_an_exit_skips_to_the_last_lines_for_a_slow_reader(monkeypatch) -> None:
    monkeypatch.setattr(_standard_error, "DRAIN_S_MAX", 0)
    count = QUEUE_BYTES_MAX // LINE_BYTES
    with stalled_pipe() as (reader, pipe):
        writer = QueuedWriter(pipe.fileno(), logging.Formatter())
        for number in range(count):
            writer.write(numbered(number))
        writer.finish()
        lines = list(filter(None, reader.read().decode().splitlines()))
    lost = check_gaps_are_reported(lines, count)
    assert (count - lost) * LINE_BYTES < BATCH_BYTES + LINE_BYTES + LAST_BYTES


PROGRAM = """
import asyncio, logging, os, sys, warnings
from quorumlog import _standard_error

class Late:
    def __del__(self, stream=sys.__stderr__):
        print("late", file=stream)

_standard_error.DRAIN_S_MAX = {drain_s}
_standard_error.queue_standard_error(logging.Formatter())
late = Late()
logging.warning("first")
warnings.warn("second")
print("third", file=sys.stderr)
asyncio.new_event_loop().call_exception_handler(dict(message="fourth"))
print("not blocked", flush=True)
{ending}
"""
ENDINGS = {
    "print('last', file=sys.stderr)": 0,
    "sys.exit('last')": 1,
    "raise KeyError('last')": 1,
    "logging.error('last'); _standard_error.finish_standard_error(); os._exit(3)": 3,
}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("ending", "status"), ENDINGS.items())
@pytest.mark.parametrize("resumes", [True, False])
def test_an_exit_writes_the_last_lines_in_order_or_gives_up(ending: str, status: int, resumes: bool) -> None:
    command = [sys.executable, "-c", PROGRAM.format(drain_s=120 if resumes else 0.01, ending=ending)]
    with (
        ThreadPoolExecutor() as threads,
        stalled_pipe() as (reader, pipe),
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=pipe) as process,
    ):
        try:
            pipe.close()
            assert threads.submit(process.stdout.readline).result(60) == b"not blocked\n"
            if resumes:
                words = re.findall("first|second|third|fourth|last(?!\\))", reader.read().decode())
                assert list(dict.fromkeys(words)) == ["first", "second", "third", "fourth", "last"]
            assert process.wait(60) == status
        finally:
            process.kill()


@pytest.mark.slow
def test_a_forked_child_writes_without_the_thread() -> None:
    ending = "os.wait() if os.fork() else print('child', file=sys.stderr)"
    command = [sys.executable, "-c", PROGRAM.format(drain_s=120, ending=ending)]
    assert b"child\n" in subprocess.run(command, capture_output=True, timeout=60, check=True).stderr
