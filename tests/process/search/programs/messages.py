"""Receivers of messages that withstand a duplicate, but only if the calls come in order and one at a time."""

import threading
import time
from contextlib import nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from quorumlog import Message, SyncCoordinator

pytestmark = [pytest.mark.quorumlog_cluster(size=1), pytest.mark.quorumlog_everywhere(faults=["slow-call"])]
both = pytest.mark.parametrize("is_fixed", [False, True], ids=["faulty", "corrected"])


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        number = int(self.rfile.read(int(self.headers["Content-Length"])))
        with self.server.lock:
            if number not in self.server.received:
                time.sleep(0.5)  # the work
                self.server.received.append(number)
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def receiver(quorumlog_cluster):
    def send(number):
        """Return once the first attempt has arrived or failed, and whether it has arrived."""
        earlier_fault = quorumlog_cluster._interceptor.fault
        coordinator.submit(Message(check_back=url, retry_interval_s=3).step(url, payload=number))
        while number not in server.received and quorumlog_cluster._interceptor.fault is earlier_fault:
            time.sleep(0.05)
        return number in server.received

    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server,
        SyncCoordinator(quorumlog_cluster.coordinator_urls()) as coordinator,
    ):
        url = quorumlog_cluster.participant_url(f"http://127.0.0.1:{server.server_port}")
        server.send, server.received, server.lock = send, [], threading.Lock()
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server
        server.shutdown()


@both
def test_overtaken(quorumlog_cluster, receiver, is_fixed):
    receiver.send(1)
    receiver.send(2)
    with quorumlog_cluster.without_faults():
        while len(receiver.received) < 2:
            time.sleep(0.05)
        assert (max(receiver.received) if is_fixed else receiver.received[-1]) == 2


@both
def test_overlap(quorumlog_cluster, receiver, is_fixed):
    if not is_fixed:
        receiver.lock = nullcontext()
    receiver.send(1)
    with quorumlog_cluster.without_faults():
        assert receiver.received == [1]


def test_short_wait(quorumlog_cluster, receiver):
    has_arrived = receiver.send(1)
    with quorumlog_cluster.without_faults():
        assert has_arrived
