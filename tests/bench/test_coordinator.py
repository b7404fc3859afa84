"""The load of transactions: what it sends, counts and calculates."""

import asyncio
import json
import sys
from collections import Counter
from io import StringIO
from itertools import count, islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bench import coordinator
from bench.application import Application, ApplicationDied, Load, ParticipantClient, run_loads
from bench.transaction_models import MODELS
from bench.transaction_systems import WORKFLOW, System, costs
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.http1 import message_bytes
from quorumlog_cli.bench.transactions import GID, Client, Failed, Outcome, keep_in_flight
from tests.support.virtual_loop import run_virtually


@pytest.mark.parametrize(
    ("received", "length"),
    [
        (b"", None),
        (b"GET / HTTP/1.1\r\nHost: x\r\n", None),
        (b"GET / HTTP/1.1\r\n\r\n", 18),
        (b"POST / HTTP/1.1\r\ncontent-LENGTH: 2\r\nHost: x\r\n\r\n{", None),
        (b"POST / HTTP/1.1\r\ncontent-LENGTH: 2\r\nHost: x\r\n\r\n{}GET", 49),
    ],
)
def test_a_message_ends_where_its_length_says(received: bytes, length: int | None) -> None:
    assert message_bytes(received) == length


class Coordinator(asyncio.Protocol):
    """Gives prepared answers, then 200, and notes who was asked for what."""

    def __init__(self, name: str, answers: list[str], asked: list[tuple[str, str, str]]) -> None:
        self.name, self.answers, self.asked = name, answers, asked

    def connection_made(self, transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        assert message_bytes(data) == len(data)
        head, _, body = data.decode().partition("\r\n\r\n")
        self.asked.append((self.name, head.split()[1], json.loads(body).get("gid", "")))
        status = self.answers.pop(0) if self.answers else "200 OK"
        for part in (f"HTTP/1.1 {status}\r\nContent-Le", "ngth: 2\r\n\r\n{", "}"):
            self.transport.write(part.encode())


async def send(model: str, transactions: int, *answers: str) -> list[tuple[str, str, str]]:
    """Send transactions one after the other to two coordinators, a and b, and return what was asked."""
    asked: list[tuple[str, str, str]] = []
    left = list(answers)
    loop = asyncio.get_running_loop()
    servers = [
        await loop.create_server(lambda name=name: Coordinator(name, left, asked), "127.0.0.1", 0)
        for name in ("a", "b", "participant")
    ]
    *coordinators, participant = (server.sockets[0].getsockname()[1] for server in servers)
    client = Client(MODELS[model]("http://127.0.0.1:1"))
    try:
        await client.connect(coordinators, participant, 1)
        for number in range(transactions):
            await client.run(number)
    finally:
        client.close()
        for server in servers:
            server.close()
    return asked


async def test_even_a_single_client_uses_all_coordinators_in_turn() -> None:
    asked = await send("saga", 3)
    assert [each[:2] for each in asked] == [(name, "/api/dtmsvr/submit") for name in "aba"]


async def test_ids_are_spread_like_random_ones() -> None:
    assert len({gid[0] for _, _, gid in await send("saga", 8)}) == 8


async def test_a_transaction_with_several_requests_stays_with_its_coordinator() -> None:
    asked = await send("tcc", 2)
    paths = ["prepare", "registerBranch", "/try", "registerBranch", "/try", "submit"]
    assert [path.rpartition("dtmsvr/")[2] for _, path, _ in asked] == paths * 2
    assert [name[0] for name, _, _ in asked] == [*"aapapa", *"bbpbpb"]


async def test_a_client_asks_again_while_the_transaction_goes_on() -> None:
    asked = await send("msg", 1, "425 Too Early", "425 Too Early")
    assert len(asked) == 3
    assert len(set(asked)) == 1


async def test_a_step_has_the_text_of_the_participants_answer() -> None:
    asked: list[tuple[str, str, str]] = []
    loop = asyncio.get_running_loop()
    server = await loop.create_server(
        lambda: Coordinator("participant", ["200 OK", "500 Oh"], asked), "127.0.0.1", 0
    )
    client = ParticipantClient(server.sockets[0].getsockname()[1])
    try:
        assert await client.call("/take") == "{}"
        with pytest.raises(Failed, match="HTTP 500"):
            await client.call("/pay")
    finally:
        client.close()
        server.close()
    assert [path for _, path, _ in asked] == ["/take", "/pay"]


async def test_any_other_answer_is_a_failure() -> None:
    with pytest.raises(Failed, match=r"HTTP 409: \{\}"):
        await send("saga", 1, "409 Conflict")


def test_the_id_occurs_once_in_each_request() -> None:
    for model in MODELS.values():
        for request in model("http://127.0.0.1:1"):
            assert request.message.count(GID) == (not request.is_for_participant)


async def load(in_flight, work, numbers, seconds) -> Outcome:
    return await keep_in_flight(in_flight, work, numbers, seconds, asyncio.get_running_loop().time)


def test_so_many_calls_are_in_flight_until_the_numbers_end() -> None:
    running = most = 0

    async def work(number: int) -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.1)
        running -= 1
        if number % 5 == 0:
            raise Failed("five")

    outcome = run_virtually(load(3, work, islice(count(1), 10), 60))
    assert most == 3
    assert (outcome.latencies.count, dict(outcome.errors)) == (8, {"five": 2})
    assert outcome.latencies.min_us == outcome.latencies.max_us == 100_000


def test_none_begins_after_the_time() -> None:
    begun = []

    async def work(number: int) -> None:
        begun.append(number)
        await asyncio.sleep(0.4)

    run_virtually(load(2, work, count(), 1.0))
    assert begun == list(range(6))


def test_costs_are_those_of_one_transaction() -> None:
    before = {"generator": 1.0, "participant": 2.0, "n1": 3.0, "n2": 4.0, "n3": 5.0}
    after = {"generator": 1.0004, "participant": 2.0002, "n1": 3.002, "n2": 4.004, "n3": 5.001}
    each = {"generator": 100, "participant": 50, "n1": 500, "n2": 1000, "n3": 250}
    assert costs(before, after, 4) == {"system": 1750, "busiest": 1000, **each}


def test_the_cost_of_age_includes_a_rare_compaction() -> None:
    def system(name: str, *cpu_us: int) -> Any:
        common = {"ok": 10, "throughput_per_s": 1, "latency_us": {"p50": 1, "p99": 1}}
        rounds = iter({**common, "cpu_us": {"system": us}} for us in cpu_us)
        return SimpleNamespace(name=name, version="", remarks="", measure=lambda _: next(rounds))

    systems = [system("quorumlog", 100, 100, 100), system("aged", 100, 400, 100)]
    cpu = coordinator.measure(systems, Load("saga", 1, 10, 1), 3)["ratios"]["aged"]["cpu_of_aged"]
    assert (cpu["median"], cpu["overall"]) == (1, 2)


def test_a_transaction_that_never_ends_is_an_error() -> None:
    async def work(number: int) -> None:
        await asyncio.sleep(0.25 if number else 1e9)

    outcome = run_virtually(load(2, work, count(), 1.0))
    assert outcome.latencies.count == 4
    assert dict(outcome.errors) == {"still in flight 60 s after the end": 1}


def test_an_error_of_the_program_ends_the_load() -> None:
    async def work(number: int) -> None:
        await asyncio.sleep(number)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run_virtually(load(2, work, count(), 1.0))


class Measured(System):
    """Has these rates, a second each."""

    version, remarks = "1", "nothing is equal"

    def __init__(self, name: str, *rates: int) -> None:
        self.name, self.rates = name, list(rates)

    def open(self) -> None:
        pass

    def measure(self, load: Load) -> dict[str, Any]:
        return self._run(load)

    def _run(self, load: Load) -> dict[str, Any]:
        latencies = Histogram()
        for _ in range(self.rates.pop(0)):
            latencies.record(2000)
        figures = Outcome(1.0, latencies, Counter({"HTTP 500": 3}) if self.name == "old" else Counter())
        return figures.summary() | {"cpu_us": costs({"n1": 0.0}, {"n1": 0.01}, latencies.count)}


def test_the_table_has_medians_and_ratios() -> None:
    systems = [Measured("new", 10, 20, 90), Measured("old", 5, 5, 30)]
    point = coordinator.measure(systems, Load("saga", 8, 10, 1.0), 3)
    assert [one["order"] for one in point["rounds"]] == [["new", "old"], ["old", "new"], ["new", "old"]]
    assert point["ratios"]["old"]["throughput"] == {"median": 3.0, "min": 2.0, "max": 4.0}
    _, new, old, _, _, *remarks = coordinator.text([point]).splitlines()
    assert new.split() == ["saga", "8", "new", "20", "2.0", "2.0", "2.0", "0.50", "0.50", "-", "-"]
    assert old.split()[:6] == ["saga", "8", "old", "5", "3.00", "2.0"]
    assert remarks == ["saga, new: 1; nothing is equal.", "saga, old: 1; nothing is equal."]
    assert coordinator.errors([point]) == ["saga, 8 in flight, old: 3 failed: HTTP 500"] * 3


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--in-flight", "0"], "'0' is not a positive integer"),
        (["--rounds", "-1"], "'-1' is not a positive integer"),
        (["--base", "/none"], "/none has no .venv/bin/quorumlog"),
        (["--dbos", "/none"], "no such program: /none"),
        (["--steps", "3"], "--steps requires --model workflow, and no other model"),
        (["--restate-server", sys.executable], "--restate and --restate-server must be used together"),
    ],
)
def test_wrong_options_are_told_at_once(
    words: list[str], problem: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        coordinator.main(words)
    assert problem in capsys.readouterr().err


def test_restate_is_not_started_where_it_could_reach_a_network(monkeypatch, capsys) -> None:
    monkeypatch.setattr("socket.if_nameindex", lambda: [(1, "lo"), (2, "eth0")])
    with pytest.raises(SystemExit):
        coordinator.main(["--restate", sys.executable, "--restate-server", sys.executable])
    assert "needs a network namespace" in capsys.readouterr().err


async def test_an_application_runs_the_loads_that_it_is_sent(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    numbers = []

    async def work(number: int) -> None:
        numbers.append(number)

    loads = Load("saga", 2, 3, 60.0), Load("saga", 1, 2, 60.0)
    monkeypatch.setattr("sys.stdin", StringIO("".join(json.dumps(load) + "\n" for load in loads)))
    await run_loads(work)
    assert [json.loads(line)["ok"] for line in capsys.readouterr().out.splitlines()] == [3, 2]
    assert numbers == [0, 1, 2, 3, 4]


def test_an_application_that_ends_is_told() -> None:
    application = Application(Path(sys.executable), "bench", environment={})  # a package, not a program
    with pytest.raises(ApplicationDied, match="bench exited with status 1"):
        application.run(Load("saga", 1, 1, 1.0))
    application.close()


@pytest.mark.slow
def test_real_nodes_run_a_tiny_load(tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    # CPU time is counted in ticks of 10 ms, and a few transactions may take less than one.
    options = ["--model", *MODELS, WORKFLOW, "--in-flight", "2", "--count", "100", "--json", str(report)]
    assert coordinator.main(options) == 0
    for point in json.loads(report.read_text())["points"]:
        figures = point["rounds"][0]["figures"]["quorumlog"]
        assert figures["ok"] == 100
        assert figures["cpu_us"]["system"] >= figures["cpu_us"]["busiest"] > 0
