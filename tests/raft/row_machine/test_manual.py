"""The manual's snippets about rows, in a cluster."""

import asyncio
import itertools
import re
import runpy
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import raft
from raft.core.messages import StateReport
from tests.raft.row_machine.machines import ledger
from tests.raft.runtime.virtual_cluster import VirtualJobs

ROOT = Path(__file__).parents[3]


def snippet(page, words):
    blocks = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs" / page).read_text("utf-8"))
    [block] = [block for block in blocks if words in block]
    return block


def defined(code, directory):
    (directory / "snippet.py").write_text(code)
    return runpy.run_path(
        directory / "snippet.py", {"raft": raft, "asyncio": asyncio, "itertools": itertools}
    )


@pytest.mark.slow
def test_a_proposal_whose_answer_is_late_is_applied_once(tmp_path):
    propose_once = defined(snippet("raft/embedding.md", "def propose_once"), tmp_path)["propose_once"]

    async def scenario(cluster):
        await cluster.write(1, "open", 0, 2)
        clock = asyncio.get_running_loop().time
        end_s = clock() + 7
        cluster.drops = lambda message: isinstance(message, StateReport) and clock() < end_s
        assert await propose_once(cluster.nodes[1], ["move", 0, 1, 10]) == 90
        assert cluster.nodes[1].stats.proposals_expired == 1
        assert (await cluster.read(2))["account/0000001"]["balance"] == 110
        with pytest.raises(raft.Refused):
            await propose_once(cluster.nodes[2], ["steal"])

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: raft.RowMachine(ledger)
    cluster.run(scenario)


def test_a_small_state_moves_into_rows(tmp_path):
    case, copy = (snippet("reference/raft-library.md", words) for words in ('case ["load"', "old_node"))
    names = defined(
        f"def apply(rows, command):\n    match command:\n{textwrap.indent(case, ' ' * 8)}"
        f"async def move(old_node, old_machine, new_node):\n{textwrap.indent(copy, ' ' * 4)}",
        tmp_path,
    )
    old, new = VirtualJobs(tmp_path / "old"), VirtualJobs(tmp_path / "new")
    old.make_machine = lambda _: raft.JsonMachine(ledger, {})
    new.make_machine = lambda _: raft.RowMachine(names["apply"])

    async def scenario(_):
        await old.write(1, "open", 0, 250)
        async with new:
            await names["move"](old.nodes[2], old.machines[2], new.nodes[1])
            assert dict(await new.read(3)) == old.machines[1].state != {}

    old.run(scenario)


@pytest.mark.slow
def test_only_a_row_machine_needs_sqlite():
    code = "import sys, raft; assert 'sqlite3' not in sys.modules; raft.RowMachine; sys.modules['sqlite3']"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
