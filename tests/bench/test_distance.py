"""How the comparison at a distance delays data, generates its load, and reports."""

import asyncio
import json
import socket
from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from bench.distance import __main__ as program
from bench.distance import clients, summary
from bench.distance.clients import Clients, Route, arrivals
from bench.distance.relay import DelayingRelay
from kvstore.pb import rpc_pb2 as pb
from quorumlog_cli.bench.driver import DriverError
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.workload import PUT
from raft.transport.peer_sender import ProbeResult, probe
from tests.support.bench_fields import undocumented
from tests.support.cluster.cluster import ETCD_VARIABLE, command_of, wait_until
from tests.support.ports import free_port
from tests.support.virtual_loop import run_virtually


def test_data_in_flight_does_not_lengthen_the_delay_of_later_data() -> None:
    seen = []

    async def scenario() -> None:
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        begun_s = loop.time()

        def record(data: bytes | None = None) -> None:
            seen.append((round(loop.time() - begun_s), data))

        reader.feed_data(b"a")
        loop.call_later(1, reader.feed_data, b"b")
        loop.call_later(2, reader.feed_eof)
        writer = Mock(write=record, close=record, drain=AsyncMock())
        await DelayingRelay(0, 0, delay_s=10).pump(reader, writer, Mock(), is_outward=True)

    run_virtually(scenario())
    assert seen == [(10, b"a"), (11, b"b"), (32, None)]  # the end includes the round trip of a refusal


async def test_a_relay_refuses_connections_while_its_target_does() -> None:
    async def until_verdict(verdict: ProbeResult) -> None:
        async def is_reached() -> bool:
            return await probe([f"127.0.0.1:{relay.port}"], timeout_s=60) is verdict

        await wait_until(is_reached, f"a connection is {verdict.value}")

    port, accepted = free_port(), asyncio.Queue()
    target = await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", port)
    async with DelayingRelay(free_port(), port, delay_s=0.001) as relay, asyncio.TaskGroup() as group:
        mirroring = group.create_task(relay.mirror_refusals())
        _, client = await asyncio.open_connection("127.0.0.1", relay.port)
        for each in await accepted.get(), target, client:
            each.close()
        await until_verdict(ProbeResult.REFUSED)
        with socket.create_server(("127.0.0.1", port)):
            await until_verdict(ProbeResult.CONNECTED)
            await relay.stop_listening()
            mirroring.cancel()


@pytest.mark.parametrize(("rate", "each"), [(1, 1), (60, 20)])
def test_every_member_gets_the_same_share_of_a_repeatable_load(rate: int, each: int) -> None:
    load = list(arrivals(3, rate, 2, seed=1))
    assert load == list(arrivals(3, rate, 2, seed=1))
    counts = Counter((one.member, one.request.op) for one in load if one.is_measured)
    assert list(counts.values()) == [each] * 6


@pytest.mark.parametrize(("read_revision", "problem"), [(1, "get returned revision 1"), (2, "a watcher")])
def test_a_stale_read_or_a_missing_event_fails_the_measurement(read_revision, problem, monkeypatch) -> None:
    def unary(_, path: str) -> AsyncMock:
        header = pb.ResponseHeader(revision=2 if path == PUT else read_revision)
        return AsyncMock(return_value=pb.PutResponse(header=header).SerializeToString())

    monkeypatch.setattr(clients, "unary", unary)
    monkeypatch.setattr(clients.ngrpc, "insecure_channel", lambda *_, **__: AsyncMock())
    monkeypatch.setattr(Clients, "_watch", AsyncMock())
    with pytest.raises(DriverError, match=problem):
        run_virtually(Clients(["n1"], ()).run(arrivals(1, 4, 1, seed=1)))


def histogram(*values_us: int) -> Histogram:
    found = Histogram()
    for value_us in values_us:
        found.record(value_us)
    return found


def test_a_watch_counts_for_the_member_of_the_watcher() -> None:
    latencies = {
        Route("watch", 0, 1): histogram(10, 10, 900),
        Route("watch", 1, 0): histogram(20),
        Route("watch", 2, 0): histogram(60),
        Route("put", 1, 1): histogram(1000),
    }
    found = summary.figures("watch", latencies, histogram(), leader=1)["latency_us"]
    assert [found[column] for column in summary.COLUMNS] == [10, 40, 30, 900, 900]


@pytest.mark.slow
def test_the_report_names_the_worst_case_and_keeps_a_row_that_failed(tmp_path, monkeypatch, capsys) -> None:
    def measure(system, scenario, *_, **__):
        if system == "etcd" and scenario.link_delay_ms == 15:
            raise DriverError("no leader")
        us = 2000 if system == "etcd" else 4000 if scenario.auth else 1000
        latencies = {Route("put", member, member): histogram(us) for member in range(2)}
        return dict.fromkeys(summary.WORKLOADS, summary.figures("put", latencies, histogram(150), leader=0))

    monkeypatch.setattr(program, "_measure", measure)
    monkeypatch.setenv(ETCD_VARIABLE, command_of("etcd")[0])
    file = tmp_path / "report.json"
    words = ["--link-delay=1,15", "--rate=10", "--rounds=2", f"--directory={tmp_path}", f"--json={file}"]
    assert program.main(words) == 3
    report, out = json.loads(file.read_text()), capsys.readouterr().out
    assert [one["order"][0] for one in report["points"][0]["rounds"]] == ["quorumlog", "etcd"]
    assert "1.0 / 2.0 (2.00)" in out
    assert "1.0 / failed" in out
    assert "average: 0.50 (round trip 2 ms, 10/s, auth, get)" in out
    assert (len(report["failures"]), len(report["warnings"])) == (4, 6)
    assert not undocumented(report)


@pytest.mark.parametrize("word", ["--link-delay=-1", "--link-delay=nan", "--rate=0", "--rate=1,,2"])
def test_a_bad_number_is_refused(word: str, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        program.main([word])
    assert "is not a list of numbers" in capsys.readouterr().err
