"""A further failure is cheap to save, survives a torn write, and leaves a file that `read_json` accepts."""

import json
import os
from contextlib import closing

import pytest

from raft.replicas.outcomes import LISTED_FAILURES_MAX, Outcomes
from raft.replicas.vote_files import SECTOR_BYTES, VoteFiles
from raft.replicas.votes import Vote
from raft.storage.disk import OsDisk
from raft.storage.json_file import read_json


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr("raft.storage.disk.sync_file", lambda *_, **__: None)
    with closing(VoteFiles(str(tmp_path))) as files:
        yield files


def fail(files, outcomes, gap=1):
    index = outcomes.last_index + gap
    outcomes = outcomes.followed_by([index], index)
    files.write(Vote(outcomes, 1), syncs=False)
    return outcomes


@pytest.mark.parametrize("earlier", [0, 2 * LISTED_FAILURES_MAX])
def test_a_failure_costs_the_same_after_many_others(files, monkeypatch, earlier):
    outcomes, written, pwrite = Outcomes().followed_by(range(1, earlier), earlier), [], os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda *call: written.append(len(call[1])) or pwrite(*call))
    for _ in range(300):
        outcomes = fail(files, outcomes)
    assert sum(written) / 300 < 2.5 * SECTOR_BYTES
    assert files.read(Outcomes()) == (Vote(outcomes, 1), True)


def test_the_json_file_alone_always_has_every_failure(files, tmp_path):
    outcomes = Outcomes()
    for step in range(1, 200):
        outcomes = fail(files, outcomes.through(50) if step == 150 else outcomes, step**2)
        content = read_json(OsDisk(), str(tmp_path), "failures.json")
        assert Outcomes.decode(json.loads(content["failures"]), content["last_index"]) == outcomes


def test_a_torn_sector_is_restored(files, tmp_path):
    outcomes, path = fail(files, fail(files, Outcomes())), tmp_path / "failures.json"
    intact = path.read_bytes()
    path.write_bytes(intact[:-SECTOR_BYTES] + bytes(SECTOR_BYTES))
    assert files.read(Outcomes()) == (Vote(outcomes, 1), True)
    assert path.read_bytes() == intact
