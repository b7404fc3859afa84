"""A pipe whose reader has stalled, like that of a log collector."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO


@contextmanager
def stalled_pipe() -> Iterator[tuple[BinaryIO, BinaryIO]]:
    """Yield the reading and the writing end of a pipe that is full of empty lines."""
    reading, writing = os.pipe()
    with open(reading, "rb") as reader, open(writing, "wb", buffering=0) as writer:
        os.set_blocking(writing, False)
        for size in (4096, 1):
            with suppress(BlockingIOError):
                while True:
                    os.write(writing, b"\n" * size)
        os.set_blocking(writing, True)
        yield reader, writer


def lines_until(reader: BinaryIO, last: str) -> list[str]:
    """Resume reading. Return the lines that are not empty, up to the first that contains `last`."""
    lines = []
    while not lines or last not in lines[-1]:
        line = reader.readline()
        assert line, f"the output ended without {last!r}: {lines[-5:]}"
        lines += filter(None, [line.decode().rstrip("\n")])
    return lines
