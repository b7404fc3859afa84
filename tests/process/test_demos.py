"""The demonstrations, run as a user would run them, but shorter. They finish, report their findings, and
leave exactly one file."""

import asyncio
import os
import re
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from kvstore.checking.history_file import read_history
from quorumlog_cli.cluster.disk import scratch_directory
from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import run, wait_until

COMMAND = (sys.executable, "-m", "quorumlog", "demo")
RUN_TIMEOUT_S = 120.0
END_TIMEOUT_S = 20.0


async def begin(name: str, directory: Path, report: str = "report.html") -> asyncio.subprocess.Process:
    """Start a demonstration with its temporary files in a directory of the test."""
    (directory / "tmp").mkdir()
    return await asyncio.create_subprocess_exec(
        *(*COMMAND, name, "--short", "--report", report and str(directory / report)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=os.environ | {"TMPDIR": str(directory / "tmp")},
        start_new_session=True,
    )


def nodes_in(directory: Path) -> list[int]:
    """Return the processes whose command line contains this directory."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                words = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if b"quorumlog" in words and str(directory / "tmp").encode() in words:
                found.append(int(entry.name))
    return found


def in_table(report: str, outcome: str) -> int:
    """Return the number of writes with this outcome in the page's table of answers."""
    rows = re.findall(
        rf'<td>write</td><td class="{outcome}-text">.*?<td class="number">([\d,]+)</td>', report
    )
    return sum(int(number.replace(",", "")) for number in rows)


@pytest.mark.slow
@pytest.mark.ours
@pytest.mark.parametrize("name", ["partition", "failover", "semisync"])
async def test_a_demonstration_runs_to_completion(name: str, tmp_path: Path) -> None:
    process = await begin(name, tmp_path)
    out, err = await asyncio.wait_for(process.communicate(), RUN_TIMEOUT_S)
    lines = out.decode().splitlines()
    text = " ".join(out.decode().split())  # the terminal decides where lines break
    assert process.returncode == 0, f"{text}\n{err.decode()}"
    assert err == b""
    assert "\x1b" not in text, "no terminal"
    assert "ok all nodes have the same data" in text
    assert "ok every answer was correct (linearizable), and no acknowledged write is lost" in text
    report = (tmp_path / "report.html").read_text(encoding="utf-8")
    with (tmp_path / "report.history.jsonl").open("rb") as file:
        history = read_history(file, file.name)
    marks = [mark.text for mark in history.marks]
    assert marks and all(mark in report for mark in marks), "both pictures show the same"
    if name == "partition":
        assert "8 more writes are sent to n1 at once" in text and "The demo sent 8 writes at once" in report
        unknown = history.count("info")
        assert unknown == in_table(report, "unknown") >= 8
        assert f"<p>{unknown} writes had an outcome that their clients could not know" in report
        assert "the minority acknowledged 0 writes" in text
        for claim in "the total never changed", "the minority confirmed no transfer", "each order ended once":
            assert f"ok {claim}" in text and f"<dt>Yes</dt><dd>{claim}" in report
        assert "The new leader has overwritten them with its own" in text
    elif name == "failover":
        assert "took over in term" in text
    else:
        assert re.search(r"ok with `--on-timeout fail`, [1-9][\d,]* writes were stored without n3", text)
        assert re.search(r"ok with `--on-timeout degrade`, [1-9][\d,]* writes succeeded without n3", text)
        assert text.count("Clients that were not told: 0 ") == 2
        unmet = in_table(report, "unmet")
        assert f"With <code>fail</code>, {unmet} writes" in report and f"<p>{unmet} writes failed" in report
    assert "as promised" in report and "NOT as promised" not in report
    assert str(tmp_path) not in report, "nothing of the machine"
    (command,) = (line.split() for line in lines if " check-history " in line)
    assert command[1:] == ["check-history", str(tmp_path / "report.history.jsonl")]
    status, verdict, _ = await run(*command)
    assert status == 0, verdict
    assert sorted(path.name for path in tmp_path.iterdir()) == ["report.history.jsonl", "report.html", "tmp"]
    assert not list((tmp_path / "tmp").iterdir()) and not nodes_in(tmp_path)


@pytest.mark.slow
@pytest.mark.ours
async def test_a_saga_survives_the_node_that_works_on_it(tmp_path: Path) -> None:
    variables = {"TMPDIR": str(tmp_path), "QUORUMLOG_SIGNING_SECRET": "of the user's own services"}
    process = await asyncio.create_subprocess_exec(
        *(*COMMAND, "saga"), stdout=asyncio.subprocess.PIPE, env=os.environ | variables
    )
    out, _ = await asyncio.wait_for(process.communicate(), RUN_TIMEOUT_S)
    text = " ".join(out.decode().split())
    assert process.returncode == 0, text
    assert text.count("took over") == 1
    assert text.count(": 7 apples and 4 euros remain") == 2
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.ours
async def test_an_interrupted_demonstration_leaves_nothing(tmp_path: Path) -> None:
    process = await begin("failover", tmp_path)
    assert process.stdout is not None

    async def serves() -> bool:
        assert process.stdout is not None
        return b"n1 leads." in await process.stdout.readline()

    await wait_until(serves, "the nodes serve", RUN_TIMEOUT_S)
    assert len(nodes_in(tmp_path)) >= 3
    process.send_signal(signal.SIGINT)
    _, err = await asyncio.wait_for(process.communicate(), END_TIMEOUT_S)
    assert process.returncode == 130, err.decode()
    assert err.decode().strip() == "interrupted: all nodes are stopped, the temporary directory is removed"
    assert [path.name for path in tmp_path.iterdir()] == ["tmp"], "no report of half a run"
    assert not list((tmp_path / "tmp").iterdir()) and not nodes_in(tmp_path)


@pytest.mark.slow
@pytest.mark.ours
@pytest.mark.parametrize(
    ("report", "fault"),
    [
        ("tmp", "--report {} is a directory: name a file"),
        pytest.param("", "--report needs a file name", marks=pytest.mark.slow),
        pytest.param(
            "file/below.html", "--report {}/below.html: {} is not a directory", marks=pytest.mark.slow
        ),
        pytest.param("report.html", "{} cannot be written: Is a directory", marks=pytest.mark.slow),
    ],
)
async def test_an_unwritable_report_is_an_error_before_the_check(
    report: str, fault: str, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "report.history.jsonl").mkdir()
    before = sorted([*tmp_path.iterdir(), tmp_path / "tmp"])
    process = await begin("failover", tmp_path, report)
    out, err = await asyncio.wait_for(process.communicate(), RUN_TIMEOUT_S)
    place = {"file/below.html": "file", "report.html": "report.history.jsonl"}.get(report, report)
    assert err.decode() == f"demo: {fault.replace('{}', str(tmp_path / place))}\n"
    assert process.returncode == 2 and not out
    assert sorted(tmp_path.iterdir()) == before and not list((tmp_path / "tmp").iterdir())


@pytest.mark.ours
async def test_a_client_can_be_cancelled_when_it_has_just_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it goes on, and an interrupted demonstration never ends."""
    ready = asyncio.get_running_loop().create_future()
    async with Rpc("127.0.0.1:1") as rpc:
        monkeypatch.setattr(rpc._channel, "channel_ready", lambda: ready)
        connecting = asyncio.create_task(rpc.is_connected(60))
        await asyncio.sleep(0)
        ready.set_result(None)
        connecting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await connecting


@pytest.mark.slow
@pytest.mark.ours
async def test_a_demonstration_that_nobody_reads_ends_in_silence(tmp_path: Path) -> None:
    ours, its = os.pipe()
    os.close(ours)
    try:
        process = await asyncio.create_subprocess_exec(
            *(*COMMAND, "failover", "--short", "--report", str(tmp_path / "report.html")),
            stdout=its,
            stderr=asyncio.subprocess.PIPE,
        )
    finally:
        os.close(its)
    _, err = await asyncio.wait_for(process.communicate(), RUN_TIMEOUT_S)
    assert (process.returncode, err) == (141, b"")
    assert not list(tmp_path.iterdir())


@pytest.mark.ours
async def test_the_next_demonstration_removes_the_files_of_a_killed_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    source = (
        "from quorumlog_cli.cluster.disk import *\n"
        "with scratch_directory() as d: print(d, flush=True); input()"
    )
    living = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", source),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        cwd=Path(__file__).parents[2],
        env=os.environ | {"TMPDIR": str(tmp_path)},
    )
    assert living.stdout is not None
    left = Path((await living.stdout.readline()).decode().strip())
    (left / "n1").mkdir()
    foreign = tmp_path / "quorumlog-scratch-of-somebody"
    foreign.mkdir()
    link = tmp_path / "quorumlog-scratch-link"
    link.symlink_to(left)
    try:
        with scratch_directory() as own:
            assert {*tmp_path.iterdir()} == {left, foreign, link, own}, "it lives"
    finally:
        living.kill()
        await living.wait()
    assert {*tmp_path.iterdir()} == {left, foreign, link}
    with scratch_directory() as own:
        assert {*tmp_path.iterdir()} == {foreign, link, own}
    assert {*tmp_path.iterdir()} == {foreign, link}
