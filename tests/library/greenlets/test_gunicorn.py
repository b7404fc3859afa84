"""A Django site uses all blocking clients under a real gunicorn, with gevent's workers."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.library.outbox.processes import Process, ending, subscribe
from tests.support import ROOT
from tests.support.certificates import make_authority, make_certificate
from tests.support.ports import free_port

TIMEOUT_S = 120
EXPECTED = {
    "use_store": ["1"],
    **dict.fromkeys(("use_worker", "use_client", "use_coordinator", "use_relay"), True),
}


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, dict[str, str]]]:
    """The addresses of a member, by scheme."""
    directory = tmp_path_factory.mktemp("member")
    make_authority(directory)
    make_certificate(directory, "server")
    addresses = {
        scheme: {
            "store": f"{scheme}://127.0.0.1:{free_port()}",
            "coordinator": f"{scheme}://127.0.0.1:{free_port()}",
            "cacert": str(directory / "ca.crt") if scheme == "https" else "",
        }
        for scheme in ("http", "https")
    }
    flags = [
        f"--listen-client-urls={','.join(each['store'] for each in addresses.values())}",
        f"--listen-coordinator-urls={','.join(each['coordinator'] for each in addresses.values())}",
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
        *("--name=n1", "--participant-allow=127.0.0.1", "--cert-file=server.crt", "--key-file=server.key"),
    ]
    with ending(Process(directory, "quorumlog", "serve", *flags)):
        subscribe(addresses["http"]["coordinator"], "http://127.0.0.1/")  # waits for the member
        yield addresses


@pytest.mark.parametrize(
    ("name", "scheme"),
    [
        ("used", "http"),
        ("preloaded", "https"),
        ("preloaded-used", "https"),
        ("preloaded-patched-used", "http"),
    ],
)
def test_concurrent_first_requests_are_served(member, name: str, scheme: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as stderr:
        address, addresses = f"127.0.0.1:{listener.getsockname()[1]}", member[scheme]
        shop = {
            "name": name,
            "url": f"http://{address}",
            "patches_itself": "patched" in name,
            "is_used_at_import": "used" in name,
        }
        environment = {
            "PYTHONPATH": str(ROOT),
            "SHOP": json.dumps(shop | addresses),
            "QUORUMLOG_COORDINATOR": addresses["coordinator"],
            "QUORUMLOG_CACERT": addresses["cacert"],
        }
        flags = ["-k", "gevent", f"--bind=fd://{listener.fileno()}", "--no-control-socket", "--timeout=0"]
        flags += ["--log-level=warning", *["--preload"] * ("preloaded" in name)]
        gunicorn = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-m", "gunicorn", *flags, "tests.library.greenlets.shop"],
            cwd=tmp_path,
            env=os.environ | environment,
            pass_fds=[listener.fileno()],
            stderr=stderr,
            process_group=0,
        )
    uses = [*EXPECTED] * 3

    def request(number: int) -> str:
        with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", f"/{len(uses)}/{uses[number]}/{name}-{number}")
            return connection.getresponse().read().decode()

    with gunicorn, ThreadPoolExecutor(len(uses)) as pool:
        try:
            answers = [*pool.map(request, range(len(uses)))]
            gunicorn.terminate()
            gunicorn.wait(TIMEOUT_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(gunicorn.pid, signal.SIGKILL)
            print(log.read_text())
    assert (log.read_text(), gunicorn.returncode) == ("", 0)
    assert answers == [json.dumps([EXPECTED[use], 1]) for use in uses]
