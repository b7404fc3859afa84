"""A connection that carries less than the server produces: who gets to send, and which calls are too late."""

from collections import Counter
from types import SimpleNamespace

import pytest

from ngrpc import _http2
from ngrpc.rpc.server import ServerLink
from tests.ngrpc.wire import Wire, taken
from tests.support.http2_client import REQUEST

KIB = 1024
ROUND_TRIP_S = 0.1


class Congested(Wire):
    """The client's window lets 32 to 64 KiB through in each round trip. Time is virtual."""

    def __init__(self, stream_window_bytes=1 << 24):
        windows = {"window_bytes": stream_window_bytes, "connection_window_bytes": 64 * KIB}
        super().__init__(server={"streams_max": 100_000}, client=windows)
        self.pass_on()
        self.now_s = 0.0
        self.outcomes = Counter()
        self.deadlines_s = {}
        loop = SimpleNamespace(time=lambda: self.now_s)
        self._link = SimpleNamespace(http2=self.server, loop=loop, _backlog=None)

    def round_trip(self, calls=0, *, timeout_s=3600.0, response_bytes=4 * KIB, reads=True):
        for _ in range(calls):
            ours = self.client.open(REQUEST)
            ours.finish()
            self.deadlines_s[ours] = self.now_s + timeout_s
        for theirs in self.server.receive(self.client.output(1 << 30)):
            if ServerLink.would_time_out(self._link, timeout_s):
                theirs.finish([(b"grpc-status", b"8")])
            else:
                theirs.send(bytes(response_bytes))
                theirs.finish()
        self.now_s += ROUND_TRIP_S
        for ours in self.client.receive(self.server.output(1 << 30)) if reads else ():
            if ours.is_closed and ours in self.deadlines_s:
                is_late = self.now_s > self.deadlines_s.pop(ours)
                self.outcomes["late" if is_late else "answered" if taken(ours) else "refused"] += 1

    def drain(self):
        for _ in range(400):
            self.round_trip()
        assert self.server.queued_count == self.server.unstarted_count == 0


def test_a_long_stream_and_small_calls_both_advance():
    wire = Congested()
    _, long = wire.call()
    long.send(bytes(4096 * KIB))
    for _ in range(40):
        wire.round_trip(30)
    assert long.unsent_bytes < 3000 * KIB
    assert wire.outcomes["answered"] > 80
    wire.drain()
    assert wire.outcomes == {"answered": 1200}


def test_a_stream_that_is_not_read_delays_nobody():
    plain, wire = Congested(64 * KIB), Congested(64 * KIB)
    _, unread = wire.call()
    for _ in range(100):
        unread.send(bytes(64 * KIB))
    wire.pass_on()
    for _ in range(20):
        plain.round_trip(30)
        wire.round_trip(30)
    assert unread.unsent_bytes and wire.outcomes["answered"] > 0.9 * plain.outcomes["answered"]


@pytest.mark.parametrize("side", ["client", "server"])
@pytest.mark.parametrize("round_trips", [1, 3, 5])
def test_queued_responses_may_be_cancelled(side, round_trips):
    wire = Congested()
    _, long = wire.call()
    long.send(bytes(1024 * KIB))
    for _ in range(round_trips):
        wire.round_trip(50)
    for stream in list(getattr(wire, side).streams.values())[1::2]:
        stream.reset(_http2.CANCEL)
    wire.drain()
    assert list(wire.server.streams.values()) == [long] and not wire.server.unsent_bytes


@pytest.mark.slow
def test_under_overload_the_connection_carries_responses_that_are_in_time():
    wire, patient = Congested(), Congested()
    for _ in ("onset", "steady state"):
        wire.outcomes.clear()
        patient.outcomes.clear()
        for _ in range(70):
            wire.round_trip(30, timeout_s=3)
            patient.round_trip(30)
    assert wire.outcomes.keys() == {"answered", "refused"}
    assert patient.outcomes.keys() == {"answered"}
    assert wire.outcomes["answered"] > 0.9 * patient.outcomes["answered"]
    wire.drain()
    wire.outcomes.clear()
    wire.round_trip(200, timeout_s=3)
    wire.drain()
    assert wire.outcomes == {"answered": 200}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("response_bytes", "reads"), [(30, False), (300, True)])
def test_a_burst_that_fits_its_deadline_is_not_refused(response_bytes, reads):
    wire = Congested()
    round_trips = 10 if reads else 40
    for _ in range(round_trips):
        wire.round_trip(6000 // round_trips, timeout_s=5, response_bytes=response_bytes, reads=reads)
    wire.drain()
    assert wire.outcomes == {"answered": 6000}


def test_a_standing_queue_refuses_only_the_calls_that_it_outlasts():
    wire = Congested()
    wire.round_trip(250, timeout_s=5)
    for _ in range(40):
        wire.round_trip(8, timeout_s=5)
    wire.round_trip(3, timeout_s=1)
    wire.round_trip(30, timeout_s=5)
    wire.drain()
    assert wire.outcomes == {"answered": 600, "refused": 3}


def test_refusals_outlast_the_queue_but_not_for_long():
    """Calls that wait for something else, such as a lock, must not keep the connection closed."""
    wire = Congested()
    for _ in range(300):
        wire.call()
    for _ in range(30):
        wire.round_trip(30, timeout_s=3)
    while wire.server.queued_count:
        wire.round_trip(2, timeout_s=3)
    for expected in ("refused", "answered"):
        wire.outcomes.clear()
        for _ in range(50):
            wire.round_trip(2, timeout_s=3)
        assert wire.outcomes[expected] > 50
    assert not wire.outcomes["refused"]
