"""A file of a JsonMachine that is missing or damaged does no harm, or is named and can be put back."""

import json
from contextlib import suppress
from pathlib import Path
from zlib import crc32

import pytest

import raft
from raft.json_machine.images import Image, ImageFiles
from raft.replicas.encoding import encode_state
from raft.replicas.files import Rebuild
from raft.replicas.outcomes import Outcomes
from raft.replicas.votes import Vote
from raft.storage.errors import FormatTooNew
from tests.raft.runtime.job_cluster import Jobs, old
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until

DAMAGES = pytest.mark.parametrize(
    "damage", [Path.unlink, lambda path: path.write_bytes(b"")], ids=["missing", "empty"]
)


@pytest.mark.parametrize(
    ("history", "outcomes"),
    [(None, Outcomes(9, 9, 9)), ([2], Outcomes(9, 9, 9)), ([2, 0, 0, 0, 3], Outcomes(9, failures=(3,)))],
)
def test_a_header_without_a_checksum_is_read(history: list | None, outcomes: Outcomes) -> None:
    header = {"format": 1, "applied_index": 9, "crc32": crc32(b"[]")}
    if history:
        header |= {"history": history, "history_crc32": crc32(json.dumps(history).encode())}
    image = Image.unpack(json.dumps(header).encode() + b"\n[]", "")
    assert (image.outcomes, image.version) == (outcomes, 2 if history else 0)
    with pytest.raises(ValueError, match="checksum"):
        Image.unpack(json.dumps(header | {"history": [3]}).encode() + b"\n[]", "")


@pytest.mark.parametrize("state", [["plain"], [("tagged",)]], ids=str)
def test_no_wrong_bit_gives_another_image(state: list) -> None:
    image = Image(Outcomes(25, failures=(3,)), encode_state(state), 2)
    data = image.pack()
    for bit in range(8 * len(data)):
        with suppress(ValueError, FormatTooNew):
            assert Image.unpack((int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)), "") == image


@DAMAGES
def test_lost_failures_are_taken_from_the_image_or_fail_the_start(tmp_path: Path, damage) -> None:
    files, vote = ImageFiles(str(tmp_path)), Vote(Outcomes(9, failures=(5,)), 8)
    files.write_vote(vote, syncs=False)
    damage(tmp_path / "failures.json")
    assert files.read_vote(vote.outcomes.through(5)) == (vote, True)
    with pytest.raises(raft.StorageError, match=r"failures\.json is"):
        files.read_vote(vote.outcomes.through(4))


@pytest.mark.sampled(cases=1)
@DAMAGES
@pytest.mark.parametrize("size", [1, 3])
def test_a_lost_image_is_named_and_can_be_put_back(tmp_path: Path, size: int, damage) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.write(1, "add", "mow")
        for node_id in cluster.members:
            await cluster.read(node_id)
            await cluster.nodes[node_id].compact_log()
        for node_id in cluster.members:
            await cluster.stop(node_id)
        images = {path: path.read_bytes() for path in tmp_path.glob("*/state/state.json")}
        for path in images:
            damage(path)
        for node_id in 2 * list(cluster.members):
            try:
                await cluster.restart(node_id, old)
                problem = await cluster.problem(node_id)
            except raft.StorageError as error:
                problem = str(error)
            assert f"n{node_id}/state/state.json is" in problem
        for path, data in images.items():
            path.write_bytes(data)
        for node_id in cluster.members:
            await cluster.restart(node_id, old)
        assert await cluster.read(1) == ["mow"]

    VirtualJobs(tmp_path, size=size).run(scenario)


def test_a_member_that_has_joined_does_not_fall_back_on_its_own_initial_state(tmp_path: Path) -> None:
    machine = raft.JsonMachine(old, ["not the cluster's"])
    machine.use_directory(str(tmp_path))
    machine.discard_initial_state(is_new=False)
    assert machine.is_lost and not machine.flush() and not list(tmp_path.iterdir())


@pytest.mark.parametrize("rebuild", ["deleted by the operator", "pending", "finished"])
def test_only_the_choice_of_a_diverged_state_forgets_the_vote(tmp_path: Path, rebuild: str) -> None:
    files = ImageFiles(str(tmp_path))
    files.write_rebuild(Rebuild("it differs", 7))
    files.write_vote(Vote(Outcomes(9, failures=(5,)), 8), syncs=False)
    (tmp_path / "failures.json").unlink()
    if rebuild == "deleted by the operator":
        (tmp_path / "rebuild.json").unlink()
        assert files.read_vote(Outcomes()) == files.read_vote(Outcomes()) == (Vote(), False)
        return
    if rebuild == "finished":
        files.remove_rebuild()
    with pytest.raises(raft.StorageError, match=r"failures\.json is missing"):
        files.read_vote(Outcomes())


@pytest.mark.slow
@VirtualJobs.scenario(version=1)
async def test_with_a_damaged_history_a_state_is_disputed_until_it_is_compared(cluster: Jobs) -> None:
    await cluster.write(1, "add", "mow")
    for node_id in cluster.members:
        await cluster.stop(node_id)
    (cluster.directory / "n1/state/digests.json").write_bytes(b"")
    await cluster.restart(1, old, version=1)
    assert "not sent to other" in await cluster.problem(1)
    for node_id in (2, 3):
        await cluster.restart(node_id, old, version=1)
    await until(lambda: not cluster.nodes[1].status().state_problem, "the dispute ends")
