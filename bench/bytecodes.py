"""Counts the Python bytecodes that three members execute for one put, and for one get.

At light load, a request's latency is roughly proportional to the code it executes, because that code runs
cold. Unlike a latency, the count does not depend on the machine or on its load. It does depend on the version
of Python.

The members are real nodes with stores, logs and sockets. They share this process and one event loop, whose
clock is frozen during a request. Each iteration of the loop waits until the disks are idle, so events
come in the same order, and runs differ by less than 1 %.
"""

import argparse
import asyncio
import os
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

from bench import runner
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest
from kvstore.server import ApiContext, build_methods
from kvstore.server.ports.grpc_server import GrpcServer
from kvstore.store import Store
from quorumlog_server.compiled import missing_modules
from raft import Node, NodeConfig, members_at
from tests.support.ports import free_ports

ROOT: Final = Path(__file__).resolve().parent.parent
KEY: Final = b"/kv/1"
VALUE: Final = bytes(range(256))
REQUESTS: Final = {
    "put": ("/etcdserverpb.KV/Put", PutRequest(key=KEY, value=VALUE).SerializeToString()),
    "get": ("/etcdserverpb.KV/Range", RangeRequest(key=KEY).SerializeToString()),
}
REPETITIONS: Final = 5
"""The lowest count is reported, since some requests open a connection or coincide with a tick."""

OPTIONAL_MODULES: Final = (
    *("raft._file_writer", "raft._frames"),
    *(f"kvstore.accelerated.{name}" for name in ("_apply", "_gather", "_known_keys")),
)
"""The compiled modules that a count can do without. Without ngrpc's, requests would run in other threads."""
_RUN_WITHOUT: Final = """
import sys
sys.modules.update(dict.fromkeys(sys.argv[1].split()))
from bench.bytecodes import main
sys.exit(main(sys.argv[2:]))
"""

TICK_S: Final = 0.5
SETTLE_S: Final = 4.0
"""After the election, the members still open connections and change their configuration."""
AFTERMATH_S: Final = 0.02
"""Work done within this time after the response, such as a delayed commit notice, is also counted."""
QUIET_ITERATIONS: Final = 3
"""A request is complete once this many consecutive iterations have executed nothing."""
TIMEOUT_S: Final = 60.0

_LOOP_FILES: Final = (
    "/base_events.py",
    "/events.py",
    "/selector_events.py",
    "/selectors.py",
    "/transports.py",
)
"""asyncio's event loop, which is not counted: a member runs on uvloop, which does this work in C."""


class SteppedLoop(asyncio.SelectorEventLoop):
    """An event loop that runs one iteration at a time, with a clock that only its caller advances."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._other_threads = set(os.listdir("/proc/self/task"))
        super().__init__()

    def time(self) -> float:
        return self.now_s

    def step(self) -> None:
        """Wait until the members' threads are idle, and run one iteration."""
        while any(map(_is_busy, set(os.listdir("/proc/self/task")) - self._other_threads)):
            time.sleep(0.0002)
        self.call_soon(self.stop)
        self.run_forever()

    def step_until(self, is_done: Callable[[], bool], step_s: float = 0.0) -> None:
        """Step the loop until `is_done()` is true. Raises TimeoutError."""
        end_s = time.monotonic() + TIMEOUT_S
        while not is_done():
            if time.monotonic() > end_s:
                raise TimeoutError("timed out waiting for the members")
            self.now_s += step_s
            self.step()

    def complete[T](self, work: Coroutine[Any, Any, T], step_s: float = TICK_S / 4) -> T:
        """Run `work`, and advance the clock by `step_s` for each iteration."""
        task = self.create_task(work)
        self.step_until(task.done, step_s)
        return task.result()


def _is_busy(thread: str) -> bool:
    """Return whether a thread of this process is running or waiting for the disk."""
    try:
        with open(f"/proc/self/task/{thread}/stat", "rb") as stat:
            return stat.read().rpartition(b") ")[2][:1] in (b"R", b"D")
    except FileNotFoundError, ProcessLookupError:
        return False


class RawClient:
    """A gRPC client without threads, timers or pings, which would disturb the count."""

    _DATA, _HEADERS, _SETTINGS = 0, 1, 4
    _END_STREAM, _END_HEADERS = 1, 4

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream_id = 0
        self._socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + self._frame(self._SETTINGS, 0, b""))
        self._socket.setblocking(False)
        self._received = self.response = b""

    def send(self, path: str, request: bytes) -> None:
        self._stream_id += 2 if self._stream_id else 1
        self.response = b""
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "bench"}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        block = b"".join(
            b"\0%c%s%c%s" % (len(name), name.encode(), len(value), value.encode())
            for name, value in headers.items()
        )
        message = b"\0" + len(request).to_bytes(4) + request
        self._socket.sendall(
            self._frame(self._HEADERS, self._END_HEADERS, block)
            + self._frame(self._DATA, self._END_STREAM, message)
        )

    def poll(self) -> bool:
        """Read what has arrived, and return whether the call has ended."""
        try:
            self._received += self._socket.recv(1 << 16)
        except BlockingIOError:
            return False
        while len(self._received) >= (end := 9 + int.from_bytes(self._received[:3])):
            frame, self._received = self._received[:end], self._received[end:]
            if frame[3] == self._DATA:
                self.response += frame[9:]
            elif frame[3] == self._HEADERS and frame[4] & self._END_STREAM:
                return True
        return False

    def close(self) -> None:
        self._socket.close()

    def _frame(self, kind: int, flags: int, payload: bytes) -> bytes:
        return len(payload).to_bytes(3) + bytes([kind, flags]) + self._stream_id.to_bytes(4) + payload


@contextmanager
def counting() -> Iterator[dict[CodeType, int]]:
    """Count the bytecodes that all threads execute in the block, by function."""
    counts: dict[CodeType, int] = {}

    def on_opcode(frame: FrameType, event: str, _: object) -> Any:
        if event == "opcode":
            counts[frame.f_code] = counts.get(frame.f_code, 0) + 1
        return on_opcode

    def on_call(frame: FrameType, *_: object) -> Any:
        if frame.f_globals is globals() or frame.f_code.co_filename.endswith(_LOOP_FILES):
            return None
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        return on_opcode

    previous = sys.gettrace()
    threading.settrace_all_threads(on_call)
    try:
        yield counts
    finally:
        threading.settrace_all_threads(None)
        sys.settrace(previous)


async def _start_members(stack: AsyncExitStack, directory: Path) -> list[ApiContext]:
    members, contexts = members_at(*(f"127.0.0.1:{port}" for port in free_ports(3))), []
    for node_id in members:
        config = NodeConfig(
            data_dir=str(directory / f"log{node_id}"),
            node_id=node_id,
            members=members,
            tick_interval_s=TICK_S,
            orders_proposals=False,  # as in `quorumlog serve`
        )
        store = Store(str(directory / f"state{node_id}"))
        node = await Node.start(config, store)
        stack.push_async_callback(node.stop)
        contexts.append(ApiContext(store, node))
    return contexts


async def _serve_at_leader(stack: AsyncExitStack, contexts: list[ApiContext]) -> int:
    """Wait until the cluster has settled, and return the port on which its leader serves."""
    for context in contexts:
        await context.replica.read_barrier(timeout_s=TIMEOUT_S)
        context.access.has_caught_up = True
    await asyncio.sleep(SETTLE_S)
    [leader] = [context for context in contexts if context.replica.leader == context.replica.node_id]
    server = GrpcServer(build_methods(leader))
    stack.push_async_callback(server.stop, 0.0)
    return await server.start("127.0.0.1:0")


def _count_one(loop: SteppedLoop, client: RawClient, path: str, request: bytes) -> Counter[str]:
    with counting() as counts:
        client.send(path, request)
        loop.step_until(client.poll)
        _settle(loop, counts)
        loop.now_s += AFTERMATH_S
        _settle(loop, counts)
    if not client.response:
        raise ValueError(f"the call to {path} failed")
    by_function: Counter[str] = Counter()
    for code, number in counts.items():
        by_function[f"{_short(code.co_filename)}:{code.co_qualname}"] += number
    return by_function


def _settle(loop: SteppedLoop, counts: dict[CodeType, int]) -> None:
    quiet_iterations = 0
    while quiet_iterations < QUIET_ITERATIONS:
        before = sum(counts.values())
        loop.step()
        quiet_iterations = quiet_iterations + 1 if sum(counts.values()) == before else 0


def _short(filename: str) -> str:
    with suppress(ValueError):
        return str(Path(filename).relative_to(ROOT))
    return Path(filename).name


def count_requests(directory: Path, without: Collection[str] = ()) -> dict[str, Counter[str]]:
    """Return the bytecodes of each of `REQUESTS` at the leader, by "file:function". Raises ValueError if a
    compiled module is missing, other than those in `without`."""
    if missing := [name for name in missing_modules() if name not in without]:
        raise ValueError(f"compiled modules are missing: {', '.join(missing)}")
    stack, by_request = AsyncExitStack(), {}
    with closing(SteppedLoop()) as loop:
        try:
            contexts = loop.complete(_start_members(stack, directory), 0.0)  # so that their ticks coincide
            with closing(RawClient(loop.complete(_serve_at_leader(stack, contexts)))) as client:
                for name, request in REQUESTS.items():
                    _count_one(loop, client, *request)  # a warm-up: the first count can be too low
                    counts = [_count_one(loop, client, *request) for _ in range(REPETITIONS)]
                    by_request[name] = min(counts, key=Counter.total)
        finally:
            loop.complete(stack.aclose())
    return by_request


def measure(arguments: argparse.Namespace) -> runner.Result:
    with runner.temporary_directory(arguments.directory) as directory:
        by_request = count_requests(directory, arguments.without)
    lines = []
    for name, counts in by_request.items():
        lines.append(f"{counts.total():7}  {name}")
        parts: Counter[str] = Counter()
        for function, number in counts.items() if arguments.by else ():
            parts[function if arguments.by == "function" else function.partition(":")[0]] += number
        lines += [f"{number:7}      {part}" for part, number in parts.most_common()]
    return runner.Result(
        "\n".join(lines), {"bytecodes": {name: by_request[name].total() for name in by_request}}
    )


def main(argv: list[str] | None = None) -> int:
    parser = runner.new_parser(__doc__)
    parser.add_argument(
        "--by", choices=("file", "function"), help="break the counts down by file or function"
    )
    parser.add_argument(
        "--without",
        action="append",
        default=[],
        choices=OPTIONAL_MODULES,
        metavar="MODULE",
        help="run without this compiled module, to see what it saves: %(choices)s",
    )
    argv = sys.argv[1:] if argv is None else argv
    arguments = parser.parse_args(argv)
    if any(map(sys.modules.get, arguments.without)):  # this process has already loaded it
        return subprocess.call([sys.executable, "-c", _RUN_WITHOUT, " ".join(arguments.without), *argv])
    return runner.run(measure, arguments)


if __name__ == "__main__":
    sys.exit(main())
