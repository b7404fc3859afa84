"""Compare ngrpc's server with those of grpcio and grpclib, by a unary call whose handler returns a constant.

Each round restarts the servers one after the other, and loads each with h2load. Every server has one process
and runs on uvloop. h2load counts the replies, and the kernel the CPU time of the server's threads.
The project does not depend on grpclib. To include it, give `--grpclib` the interpreter of an environment that
has grpclib and uvloop. It must be the same Python binary as ours.
"""

from __future__ import annotations

import argparse
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.interpreter import mismatch

SERVICE, METHOD = "bench.Bench", "Call"
REQUEST, RESPONSE = bytes(256), bytes(16)
CONNECTIONS = 4

_RATE = re.compile(r"finished in .*, ([\d.]+) req/s")
_DONE = re.compile(r"requests: .* (\d+) succeeded, (\d+) failed, (\d+) errored")


# The servers -------------------------------------------------------------------------------------------


async def serve_like_grpcio(grpc: Any, aio: Any, port: int) -> None:
    async def call(request: bytes, context: Any) -> bytes:
        return RESPONSE

    server = aio.server(options=[("grpc.max_concurrent_streams", 1024)])
    methods = {METHOD: grpc.unary_unary_rpc_method_handler(call)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, methods),))
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    await server.wait_for_termination()


async def serve_grpclib(port: int) -> None:
    from grpclib.const import Cardinality, Handler
    from grpclib.encoding.base import CodecBase
    from grpclib.server import Server

    class Bytes(CodecBase):  # type: ignore[misc]
        __content_subtype__ = "proto"

        def encode(self, message: bytes, message_type: Any) -> bytes:
            return message

        def decode(self, data: bytes, message_type: Any) -> bytes:
            return data

    class Service:
        async def call(self, stream: Any) -> None:
            await stream.recv_message()
            await stream.send_message(RESPONSE)

        def __mapping__(self) -> dict[str, Any]:
            return {f"/{SERVICE}/{METHOD}": Handler(self.call, Cardinality.UNARY_UNARY, bytes, bytes)}

    server = Server([Service()], codec=Bytes())
    await server.start("127.0.0.1", port)
    await server.wait_closed()


def serve(name: str, port: int) -> None:
    import uvloop

    if name == "ngrpc":
        import ngrpc

        uvloop.run(serve_like_grpcio(ngrpc, ngrpc, port))
    elif name == "grpcio":
        import grpc
        import grpc.aio

        uvloop.run(serve_like_grpcio(grpc, grpc.aio, port))
    else:
        uvloop.run(serve_grpclib(port))


# The measurement ---------------------------------------------------------------------------------------


def cpu_s(pid: int) -> float:
    """Return the CPU time that the threads of a process have used."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def load(port: int, in_flight: int, calls: int, body: Path) -> float:
    """Make this many calls, and return the calls per second."""
    command = [
        "h2load",
        "-t",
        "1",
        "-n",
        str(calls),
        "-c",
        str(CONNECTIONS),
        "-m",
        str(in_flight // CONNECTIONS),
    ]
    command += ["-d", str(body), "-H", "content-type: application/grpc", "-H", "te: trailers"]
    url = f"http://127.0.0.1:{port}/{SERVICE}/{METHOD}"
    printed = subprocess.run([*command, url], capture_output=True, text=True, check=True).stdout
    done, rate = _DONE.search(printed), _RATE.search(printed)
    if done is None or rate is None or done.groups() != (str(calls), "0", "0"):
        sys.exit(f"h2load did not get all its responses:\n{printed}")
    return float(rate[1])


def measure(
    name: str, python: str, in_flight: Sequence[int], calls: int, body: Path
) -> dict[int, tuple[float, float]]:
    """Start and load a server. Return calls per second and CPU microseconds per call, by calls in flight."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    with subprocess.Popen([python, __file__, "--serve", name, str(port)]) as server:
        try:
            while True:
                try:
                    socket.create_connection(("127.0.0.1", port)).close()
                    break
                except ConnectionRefusedError:
                    if server.poll() is not None:
                        sys.exit(f"{name} does not start")
                    time.sleep(0.05)
            load(port, CONNECTIONS, calls // 10, body)
            found = {}
            for width in in_flight:
                before_s = cpu_s(server.pid)
                rate = load(port, width, calls, body)
                found[width] = (rate, (cpu_s(server.pid) - before_s) / calls * 1e6)
            return found
        finally:
            server.kill()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=20_000, help="calls per measurement")
    parser.add_argument(
        "--in-flight", default="4,32,256", help=f"each a multiple of {CONNECTIONS}, the connections"
    )
    parser.add_argument(
        "--grpclib", metavar="PYTHON", help="also measure grpclib, from the environment of this interpreter"
    )
    parser.add_argument("--serve", nargs=2, metavar=("NAME", "PORT"), help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        serve(arguments.serve[0], int(arguments.serve[1]))
        return
    if not shutil.which("h2load"):
        sys.exit("h2load is not installed (Debian: apt-get install nghttp2-client)")
    pythons = {"ngrpc": sys.executable, "grpcio": sys.executable}
    if arguments.grpclib:
        if problem := mismatch(Path(arguments.grpclib)):
            parser.error(f"{problem}. Create its environment with ours: {sys.executable} -m venv DIRECTORY")
        pythons["grpclib"] = arguments.grpclib
    widths = [int(width) for width in arguments.in_flight.split(",")]
    found: dict[tuple[str, int], list[tuple[float, float]]] = {}
    with tempfile.TemporaryDirectory(prefix="bench-grpc-") as directory:
        body = Path(directory) / "request"
        body.write_bytes(b"\0" + len(REQUEST).to_bytes(4, "big") + REQUEST)
        for number in range(arguments.rounds):
            names = sorted(pythons, reverse=bool(number % 2))
            for name in names:
                for width, figures in measure(name, pythons[name], widths, arguments.calls, body).items():
                    found.setdefault((name, width), []).append(figures)
    print("| in flight | server | calls per second | CPU time per call |\n|---|---|---|---|")
    for width in widths:
        for name in pythons:
            rates, costs = zip(*found[name, width], strict=True)
            print(
                f"| {width} | {name} | {statistics.median(rates):,.0f} | {statistics.median(costs):.0f} us |"
            )


if __name__ == "__main__":
    main()
