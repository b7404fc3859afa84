"""Compare ngrpc's server with those of grpcio and grpclib, using a unary call that returns a constant.

Each round restarts the servers one after the other, and loads each with h2load. Every server has one process
and runs on uvloop. h2load counts the replies, and the server's CPU time is read from /proc.
The project does not depend on grpclib. To include it, pass `--grpclib` the interpreter of an environment that
has grpclib and uvloop. It must be the same Python binary as ours.
"""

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
from functools import partial
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import ROOT, runner
from bench.grpc_application import METHOD, REQUEST, SERVICE
from bench.interpreter import mismatch
from bench.runner import Result

CONNECTIONS = 4

_RATE = re.compile(r"finished in .*, ([\d.]+) req/s")
_DONE = re.compile(r"requests: .* (\d+) succeeded, (\d+) failed, (\d+) errored")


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
    output = subprocess.run([*command, url], capture_output=True, text=True, check=True).stdout
    done, rate = _DONE.search(output), _RATE.search(output)
    if done is None or rate is None or done.groups() != (str(calls), "0", "0"):
        sys.exit(f"h2load did not receive a successful response to every request:\n{output}")
    return float(rate[1])


def measure(
    name: str, python: str, in_flight: Sequence[int], calls: int, body: Path
) -> dict[int, tuple[float, float]]:
    """Start and load a server. Return calls per second and CPU microseconds per call, by calls in flight."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    command = [Path(python).absolute(), "-m", "bench.grpc_application", name, str(port)]
    with subprocess.Popen(command, cwd=ROOT) as server:
        try:
            while True:
                try:
                    socket.create_connection(("127.0.0.1", port)).close()
                    break
                except ConnectionRefusedError:
                    if server.poll() is not None:
                        sys.exit(f"{name} failed to start")
                    time.sleep(0.05)
            load(port, CONNECTIONS, calls // 10, body)
            results = {}
            for width in in_flight:
                before_s = cpu_s(server.pid)
                rate = load(port, width, calls, body)
                results[width] = (rate, (cpu_s(server.pid) - before_s) / calls * 1e6)
            return results
        finally:
            server.kill()


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=5, has_directory=False, has_json=False)
    parser.add_argument("--calls", type=int, default=20_000, help="calls per measurement")
    parser.add_argument(
        "--in-flight", default="4,32,256", help=f"multiples of {CONNECTIONS}, the number of connections"
    )
    parser.add_argument(
        "--grpclib", metavar="PYTHON", help="also measure grpclib, using this Python interpreter"
    )
    arguments = parser.parse_args(argv)
    if not shutil.which("h2load"):
        sys.exit("h2load is not installed (Debian: apt-get install nghttp2-client)")
    pythons = {"ngrpc": sys.executable, "grpcio": sys.executable}
    if arguments.grpclib:
        if problem := mismatch(Path(arguments.grpclib)):
            parser.error(f"{problem}. Recreate its environment with: {sys.executable} -m venv DIRECTORY")
        pythons["grpclib"] = arguments.grpclib
    return runner.run(partial(_benchmark, pythons), arguments)


def _benchmark(pythons: dict[str, str], arguments: argparse.Namespace) -> Result:
    widths = [int(width) for width in arguments.in_flight.split(",")]
    results: dict[tuple[str, int], list[tuple[float, float]]] = {}
    with tempfile.TemporaryDirectory(prefix="bench-grpc-") as directory:
        body = Path(directory) / "request"
        body.write_bytes(b"\0" + len(REQUEST).to_bytes(4, "big") + REQUEST)
        for names in runner.alternating(sorted(pythons), arguments.rounds):
            for name in names:
                for width, figures in measure(name, pythons[name], widths, arguments.calls, body).items():
                    results.setdefault((name, width), []).append(figures)
    lines = ["| in flight | server | calls per second | CPU time per call |", "|---|---|---|---|"]
    for width in widths:
        for name in pythons:
            rates, costs = zip(*results[name, width], strict=True)
            lines.append(
                f"| {width} | {name} | {statistics.median(rates):,.0f} | {statistics.median(costs):.0f} us |"
            )
    return Result("\n".join(lines))


if __name__ == "__main__":
    sys.exit(main())
