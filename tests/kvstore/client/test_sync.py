"""The client without an event loop: in threads, after a fork, and when a program simply ends."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import SyncClient, Unavailable, prefix_range
from tests.support.endpoints import refusing_endpoint


def test_calls_pages_and_threads(etcd: str, key: str) -> None:
    with SyncClient(etcd) as client:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda number: client.put(f"{key}{number}", str(number)), range(8)))
        pages = client.range_pages(*prefix_range(key), page_keys=3)
        assert [len(page) for page in pages] == [3, 3, 2]
        next(client.range_pages(*prefix_range(key), page_keys=3))  # the rest is not asked for
        assert client.delete_prefix(key).deleted == 8
    with pytest.raises(RuntimeError, match="closed"):
        client.get(key)


def test_it_goes_on_after_an_error(etcd: str, key: str) -> None:
    with refusing_endpoint() as dead, SyncClient(dead) as client:
        for _ in range(2):
            with pytest.raises(Unavailable, match="connection refused"):
                client.put(key)


PROGRAM = """
import os, sys
from kvstore.client import SyncClient, Unavailable

client = SyncClient(sys.argv[1])
client.put(sys.argv[3], "parent")
if not os.fork():
    try:
        client.put(sys.argv[3], "child")
    except RuntimeError as error:
        print(error)
    sys.exit()
os.wait()
print(client.get(sys.argv[3]).value)
try:
    SyncClient(sys.argv[2]).get("k")
except Unavailable:
    print("down")
"""
"""Leaves its clients open."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "output"),
    [
        ("", "b'child'\ndown\n"),
        pytest.param("grpcio", "grpcio cannot be used both before and after a fork", marks=pytest.mark.slow),
    ],
)
def test_a_program_has_its_standard_error_for_itself(etcd: str, key: str, library: str, output: str) -> None:
    with refusing_endpoint() as dead:
        done = subprocess.run(
            [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM, etcd, dead, key],
            env={**os.environ, "NGRPC": library, "PYTHONPATH": os.getcwd()},
            capture_output=True,
            text=True,
        )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(output)


CALLS = """
import os, sys, threading
from kvstore.client import SyncClient

key = sys.argv[2]
with SyncClient(sys.argv[1]) as client, client.lock(key) as lock:
    writers = [threading.Thread(target=client.put, args=(f"{key}-{number}",)) for number in range(4)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    if not os.fork():
        client.put(key + "-child")
        client.close()
        os._exit(0)
    os.wait()
    lock.check()
    print(len(client.get_prefix(key + "-")), type(client._running._loop).__module__.partition(".")[0])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prelude", "loop"),
    [
        ("", "uvloop"),
        ("import sys; sys.modules['uvloop'] = None", "asyncio"),
        ("import os; os.close(0)", "asyncio"),
        ("from gevent import monkey; monkey.patch_all()", "asyncio"),
        ("from gevent import monkey; monkey.patch_all(thread=False)", "uvloop"),
    ],
    ids=["plain", "without-uvloop", "closed-stdin", "gevent", "gevent-with-real-threads"],
)
def test_threads_and_a_fork_share_a_client(etcd: str, key: str, prelude: str, loop: str) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", prelude + CALLS, etcd, key],
        env={**os.environ, "NGRPC": "", "PYTHONPATH": os.getcwd()},
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, f"5 {loop}\n", "")


IMPORTS = """
import sys
from contextlib import suppress
from kvstore.client.errors import ClientError
from kvstore.client.sync import SyncClient

key, known = sys.argv[2], set(sys.modules)
with SyncClient(sys.argv[1].replace("127.0.0.1", "localhost")) as client:
    with client.lock(key), client.service_register("imports", "a:1"):
        client.undo(client.put(key, ttl_s=60).header.revision)
    next(client.history(key)), next(client.follow_prefix(key)), client.member_list(unstarted_name="a")
    with suppress(ClientError):
        client.ack_status_all(), client.get(key, revision=2**62)
print(*set(sys.modules) - known)
"""


@pytest.mark.slow
def test_its_thread_imports_nothing_that_a_fork_could_interrupt(etcd: str, key: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", IMPORTS, etcd, key],
        env={**os.environ, "NGRPC": "", "PYTHONPATH": os.getcwd()},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "\n", "")


WATCHING = """
import sys, threading
from kvstore.client import SyncClient

client = SyncClient(sys.argv[1])
start = client.put(sys.argv[2]).header.revision
begun = threading.Event()

def follow():
    while True:
        for event in client.watch(sys.argv[2], start_revision=start):
            begun.set()

threading.Thread(target=follow, daemon=True).start()
begun.wait()
"""


@pytest.mark.slow
def test_a_program_ends_quietly_while_it_watches(etcd: str, key: str) -> None:
    done = subprocess.run(
        [sys.executable, "-X", "dev", "-c", WATCHING, etcd, key],
        env={**os.environ, "PYTHONPATH": os.getcwd()},
        capture_output=True,
        text=True,
    )
    # On a busy machine asyncio reports slow callbacks: "Executing <...> took 0.133 seconds".
    said = [line for line in done.stderr.splitlines() if not line.startswith("Executing ")]
    assert (done.returncode, done.stdout, said) == (0, "", [])
