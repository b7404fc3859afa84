"""Searches the compiled part of ngrpc for memory errors, with AddressSanitizer.

It compiles that part anew in a temporary copy of the source tree. There it runs the tests of ngrpc, and then
random load: clients and servers do whatever comes to their minds, bytes change on the way, and garbage
collection closes connections at any moment. The first error ends the run with the sanitizer's report. Needs
gcc.

    python -m tests.soak.address_sanitizer                     the tests, and ten minutes of random load
    python -m tests.soak.address_sanitizer --minutes 0.5
"""

import argparse
import gc
import os
import random
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from ngrpc import _http2
from tests.ngrpc.random_walk import Walk, check_walk

TOP = Path(__file__).resolve().parents[2]
COPIED = ("ngrpc", "tests")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak.address_sanitizer",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--minutes", type=float, default=10.0, help="of random load (default 10)")
    parser.add_argument("--seed", type=int, default=0, help="the first of the load (default 0)")
    parser.add_argument("--only-load", action="store_true", help="skip the tests")
    parser.add_argument("--here", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.here:
        load(arguments.seed, arguments.minutes * 60)
        return 0
    with tempfile.TemporaryDirectory(prefix="address-sanitizer-") as name:
        copy = Path(name)
        compile_in(copy)
        if not arguments.only_load and run(
            copy, "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/ngrpc"
        ):
            return 1
        again = ["--here", "--minutes", str(arguments.minutes), "--seed", str(arguments.seed)]
        return int(run(copy, "-m", "tests.soak.address_sanitizer", *again) != 0)


def compile_in(copy: Path) -> None:
    """Fill `copy` with this source tree, and compile ngrpc with the sanitizer."""
    for entry in TOP.iterdir():
        if entry.name in COPIED:
            shutil.copytree(entry, copy / entry.name, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        elif not entry.name.startswith("."):
            (copy / entry.name).symlink_to(entry)
    source = copy / "ngrpc" / "_http2.c"
    if not source.exists():
        sys.exit("ngrpc/_http2.c is missing: ./setup.sh dev makes it")
    target = source.with_name("_http2" + sysconfig.get_config_var("EXT_SUFFIX"))
    command = ["gcc", "-shared", "-fPIC", "-O1", "-g", "-fno-omit-frame-pointer", "-fsanitize=address"]
    command += ["-I", sysconfig.get_path("include"), str(source), "-o", str(target), "-lnghttp2"]
    subprocess.run(command, check=True)


def run(copy: Path, *arguments: str) -> int:
    """Run Python in `copy` with the sanitizer, and return its exit status."""
    printed = subprocess.run(
        ["gcc", "-print-file-name=libasan.so"], capture_output=True, text=True, check=True
    )
    environment = os.environ | {
        "LD_PRELOAD": printed.stdout.strip(),
        "ASAN_OPTIONS": "detect_leaks=0",  # Python keeps memory until the end
        "PYTHONMALLOC": "malloc",  # so that the sanitizer sees each object
    }
    return subprocess.run([sys.executable, *arguments], cwd=copy, env=environment).returncode


def load(seed: int, duration_s: float) -> None:
    """Run seed after seed."""
    first, end_s = seed, time.monotonic() + duration_s
    while time.monotonic() < end_s:
        check_walk(seed)
        disturb(seed)
        seed += 1
    print(f"{seed - first} seeds of random load, from {first} on: no error ({_http2.__file__})")


def disturb(seed: int) -> None:
    """Change bytes on their way, and close connections wherever Python collects garbage."""
    source, walk = random.Random(seed), Walk(seed)

    def close(*_: Any) -> None:
        if source.random() < 0.02:
            with suppress(RuntimeError):  # it is running
                source.choice(walk.ends).close()

    thresholds = gc.get_threshold()
    gc.callbacks.append(close)
    gc.set_threshold(source.choice((1, 7, 50)))
    try:
        for _ in range(300):
            with suppress(_http2.ConnectionFault, ValueError, IndexError):
                walk.step()
            side = source.randrange(2)
            if walk.on_the_way[side] and source.random() < 0.05:
                data = bytearray(walk.on_the_way[side])
                data[source.randrange(len(data))] = source.randrange(256)
                walk.on_the_way[side] = bytes(data)
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(close)


if __name__ == "__main__":
    sys.exit(main())
