"""The program on the first page runs as it stands. Its figures and those for sizing are in docs/bench.md."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from pathlib import Path

import aiohttp

from kvstore import Store
from tests.coordinator.api.conftest import SETTINGS
from tests.coordinator.api.serving import ApiServer
from tests.coordinator.api.test_dtmcli import coordinator_on
from tests.ports import free_port
from tests.style.rules import ROOT

README = (ROOT / "README.md").read_text()
BENCH = (ROOT / "docs" / "bench.md").read_text()
SIZING = (ROOT / "docs" / "sizing.md").read_text()


async def test_the_first_program(tmp_path: Path) -> None:
    [(path, program)] = re.findall(r"`(examples/\S+)`:\n\n```python\n(.*?)```", README, re.S)
    assert program == (ROOT / path).read_text()
    port = str(free_port())
    (tmp_path / "shop.py").write_text(program.replace("8090", port))
    orders = re.findall(r"^\$ curl -d (\d+) http://127.0.0.1:8090(\S+)\n(.*)", README, re.M)
    assert len(orders) == 2
    store = Store(str(tmp_path / "store"))
    async with (
        coordinator_on(store) as coordinator,
        ApiServer(coordinator, SETTINGS, port=free_port()) as api,
        aiohttp.ClientSession() as session,
    ):
        environment = {"QUORUMLOG_COORDINATOR": str(api.make_url("")).rstrip("/"), "PYTHONPATH": str(ROOT)}
        shop = await asyncio.create_subprocess_exec(
            *(sys.executable, "-u", "shop.py"),
            cwd=tmp_path,
            env=os.environ | environment,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            assert shop.stdout is not None
            assert b"Running on" in await shop.stdout.readline()
            for count, route, shown in orders:
                async with session.post(f"http://127.0.0.1:{port}{route}", data=count) as answer:
                    assert without_id(await answer.text()) == without_id(f"{shown}\n")
        finally:
            shop.terminate()
            await shop.wait()
    store.close()


def without_id(text: str) -> str:
    return re.sub(r"[0-9a-f]{32}", "ID", text)


def cells(row: str, columns: str) -> list[str]:
    """Return the cells of a row in that table of docs/bench.md which has these columns."""
    table = BENCH.split(f"| {columns} |\n", 1)[1].split("\n\n", 1)[0]
    [found] = re.findall(rf"^\| {re.escape(row)} \| (.*) \|$", table, re.M)
    return found.split(" | ")


def test_the_figures() -> None:
    """The pages round them, and give seconds for milliseconds."""
    sagas = "| in flight | a second | p50"
    etcd = "| in flight | quorumlog | etcd 3.5.1 | ratio | on the Xeon"
    kills = "| median | least | most"
    many, one = cells("saga | 32", sagas), cells("saga | 1", sagas)
    measured = {
        r"About (\S+) sagas of two steps per second with 32 in flight, in (\S+) s": [many[0], many[1]],
        r"A single one takes (\S+) s": [one[1]],
        r"writes continue within (\S+) s \(median of ten; etcd 3.5.1: (\S+) s\)": [
            cells("quorumlog", kills)[0],
            cells("etcd 3.5.1", kills)[0],
        ],
        r"With 256 requests in flight, (\S+) times as many puts .* (\S+) times as many linearizable reads": [
            cells("put | 256", etcd)[2],
            cells("get, linearizable | 256", etcd)[2],
        ],
        r"With a single one, (\S+) and (\S+) times\.\n": [
            cells("put | 1", etcd)[2],
            cells("get, linearizable | 1", etcd)[2],
        ],
        r"a single read reached only (\S+) times": [cells("get, linearizable | 1", etcd)[3]],
        r"they reach (\S+) puts or (\S+) sagas a second": [
            cells("put | 256", etcd)[0].partition(" (")[0],
            many[0],
        ],
    }
    for sentence, figures in measured.items():
        [shown] = re.findall(sentence.replace(" ", r"\s+"), README + SIZING, re.S)
        for text, figure in zip([shown] if isinstance(shown, str) else shown, figures, strict=True):
            assert is_rounded(text, figure), f"{text}, but docs/bench.md has {figure}"


def is_rounded(text: str, figure: str) -> bool:
    """Whether `text` is the figure, rounded at the last digit of `text` that is not 0."""
    number, _, unit = figure.replace(",", "").partition(" ")
    exact = float(number) / (1000 if unit == "ms" else 1)
    text = text.replace(",", "")
    decimals = len(text.partition(".")[2]) or len(text.rstrip("0")) - len(text)
    return round(exact, decimals) == float(text)


def test_a_figure_that_is_wrong_is_seen() -> None:
    assert is_rounded("300", "318") and is_rounded("0.1", "94 ms") and is_rounded("1.9", "1.87")
    assert not is_rounded("400", "318") and not is_rounded("0.2", "94 ms") and not is_rounded("1.8", "1.87")
