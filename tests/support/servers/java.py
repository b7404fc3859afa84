"""Runs a Java program with the jars that tests/install-servers has fetched, and talks to it in lines."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.support.servers.process import DIE_WITH_PARENT, INSTALLED, START_S_MAX, find

SMALL_JVM: Final = (
    *("-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData"),
    *("-Djava.net.preferIPv4Stack=true", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"),
)
"""Options with which it starts quickly, and needs little memory."""


def class_path(name: str) -> str:
    """Return the class path of the jars with this name. Skips the test if they or the JDK are missing."""
    if not (find("javac") and Path(INSTALLED, name).is_dir()):
        pytest.skip(f"{name} or the JDK is not installed: see tests/install-servers")
    return f"{INSTALLED}/{name}/*"


class JavaProgram:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def read(self) -> str:
        """Return the next line of its output."""
        line = await asyncio.wait_for(self._process.stdout.readline(), START_S_MAX)
        assert line, "the program has ended"
        return line.decode().rstrip("\n")

    async def ask(self, *words: object) -> str:
        """Send a line, and return the next line of its output."""
        self._process.stdin.write(f"{' '.join(map(str, words))}\n".encode())
        return await self.read()


@asynccontextmanager
async def running_java(source: Path, classes: str, *arguments: str) -> AsyncIterator[JavaProgram]:
    """Compile and run one source file. Its standard error is that of the test."""
    command = [*DIE_WITH_PARENT, find("java"), *SMALL_JVM, "-cp", classes, source, *arguments]
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    try:
        yield JavaProgram(process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
