"""A member checks at each start that the data directory is its own. The value of --initial-cluster
matters only at the first start, and may be outdated later."""

import asyncio
import os
from pathlib import Path

import pytest

from kvstore.snapshots.restore import REVISION_MAX, Base
from quorumlog_server.files.restored_note import read_source, write_note
from quorumlog_server.member.data_directory import open_directory
from quorumlog_server.settings.flags import ServeConfig
from raft import ConfigError, NodeId, StorageError, WrongIdentity
from tests.support.endpoints import refusing_endpoint
from tests.support.members import THREE, URL, config, config_for, running
from tests.support.raft.cluster import until


async def opened_by(config: ServeConfig) -> tuple[int, NodeId]:
    directory = await open_directory(config, asyncio.Event())
    assert directory is not None
    directory.close()
    return directory.identity.cluster_id, directory.identity.node_id


@pytest.mark.parametrize(
    "cluster",
    [
        THREE,
        THREE.replace(URL["n3"], URL["moved"]),
        f"n3={URL['moved']}",
        f"n1={URL['n1']}",
        f"{THREE},n4=http://127.0.0.1:5",
    ],
    ids=["as at the first start", "brought up to date", "alone", "others", "grown"],
)
async def test_a_member_that_has_moved_finds_its_data(tmp_path: Path, cluster: str) -> None:
    first = await opened_by(config(tmp_path, "n3", URL["n3"]))
    assert await opened_by(config(tmp_path, "n3", URL["moved"], cluster)) == first


async def test_a_directory_that_may_be_another_clusters_is_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await opened_by(config(tmp_path, "n3", URL["n3"]))
    await opened_by(config(tmp_path, "n3", URL["moved"]))
    assert not caplog.records
    await opened_by(config(tmp_path, "n3", URL["moved"], f"n3={URL['moved']}"))
    assert f"{tmp_path} was created with addresses ({URL['n1']}, " in caplog.text


@pytest.mark.skipif(os.geteuid() != 0, reason="this is about root")
async def test_root_is_warned_of_a_directory_of_another_user(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for owner in (0, 1234):
        await opened_by(config(tmp_path, "n3", URL["n3"]))
        assert not caplog.records
        os.chown(tmp_path / "identity.json", owner, owner)
    await opened_by(config(tmp_path, "n3", URL["n3"]))
    assert f"chown -R 1234 {tmp_path}" in caplog.text


async def test_the_others_may_know_its_new_address(tmp_path: Path) -> None:
    first = await opened_by(config(tmp_path, "n1", URL["n1"]))
    assert await opened_by(config(tmp_path, "n1", URL["n1"], THREE.replace(URL["n3"], URL["moved"]))) == first


@pytest.mark.parametrize(("name", "token"), [("n1", "t"), ("n3", "another")])
async def test_the_data_of_another_member_are_refused(tmp_path: Path, name: str, token: str) -> None:
    await opened_by(config(tmp_path, "n3", URL["n3"]))
    with pytest.raises(WrongIdentity, match=str(tmp_path)) as caught:
        await opened_by(config(tmp_path, name, URL[name], words=token))
    assert ("--initial-cluster-token" in str(caught.value)) == (token == "another")


async def test_a_partly_made_new_cluster_must_be_completed(tmp_path: Path) -> None:
    (tmp_path / "old-cluster-1" / "new").mkdir(parents=True)
    (tmp_path / "old-cluster-1" / "identity.json").touch()
    with pytest.raises(StorageError, match="with quorumlog force-new-cluster"):
        await opened_by(config(tmp_path, "n3", URL["n3"]))


async def test_an_interrupted_join_does_not_make_a_founder_look_restored(tmp_path: Path) -> None:
    (tmp_path / "restored.json").write_text(f'{{"snapshot_sha256": "{"0" * 64}", "bump_revision": 0}}')
    settings = config(tmp_path, "n1", URL["n1"], f"n1={URL['n1']}")
    assert await opened_by(settings) == (settings.cluster_id, settings.node_id)


def test_at_the_first_start_the_list_must_fit(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--initial-advertise-peer-urls is"):
        config(tmp_path, "n3", URL["moved"])
    with pytest.raises(ConfigError, match="has no member called n4"):
        config(tmp_path, "n4", URL["n3"])


@pytest.mark.slow
@pytest.mark.parametrize("is_outdated", [False, True])
async def test_a_list_that_was_corrected_after_the_first_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, is_outdated: bool
) -> None:
    """The member still waits for those of the first list, and says so."""
    caplog.set_level("INFO")
    (own,) = config_for(tmp_path).advertise_peer_urls
    with refusing_endpoint() as wrong, refusing_endpoint() as right:
        for other in (wrong if is_outdated else right, right):
            caplog.clear()
            cluster = f"n1={own},n2=http://{other}"
            flags = (
                "--listen-peer-urls",
                own,
                "--initial-advertise-peer-urls",
                own,
                "--initial-cluster",
                cluster,
            )
            async with running(config_for(tmp_path, *flags)):
                await until(lambda: "listens for clients" in caplog.text, "it has started")
        assert (f"{tmp_path} was created for a cluster of " in caplog.text) == is_outdated


def test_each_member_of_a_restored_cluster_bounds_the_revisions_of_the_backup(tmp_path: Path) -> None:
    assert read_source(str(tmp_path)) == (0, 0)
    for fields, source in [
        ({"from_cluster": "1f", "revision": 5}, (0x1F, 5)),
        ({"from_cluster": "etcd", "revision": 5}, (0, 5)),
        ({}, (0, REVISION_MAX)),
    ]:
        write_note(str(tmp_path), Base(bytes(32), 0), fields)
        assert read_source(str(tmp_path)) == source
