"""The archiver, with a real member in the same process."""

import asyncio
import errno
import shutil
from contextlib import asynccontextmanager, suppress
from unittest.mock import Mock

import pytest

from kvstore.client import Client, PermissionDenied
from kvstore.client.connection import ARCHIVE_LOG
from kvstore.pb.archive_pb2 import ArchiveLogRequest
from kvstore.server.services import archive as service
from kvstore.server.services import auth
from quorumlog_cli.commands.backup_file import check_backup
from quorumlog_cli.doctor import archiver as doctor
from quorumlog_cli.doctor.examination import examine
from quorumlog_server.archive import archiver, writer
from quorumlog_server.archive.archiver import Archiver
from quorumlog_server.archive.catalog import archives_in
from quorumlog_server.archive.files import ArchiveRefused
from quorumlog_server.archive.survey import Survey, Target
from quorumlog_server.backup.restore import restore
from quorumlog_server.files import last_archived
from raft import Compacted, Node
from tests.process.backups import snapshot
from tests.server.archive.archives import flip, hash_of, restored, saved, surveyed
from tests.support.cluster.cluster import wait_until
from tests.support.members import config_for, running, served


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for name in ("POLL_S", "RETRY_S", "IDLE_RECORD_S"):
        monkeypatch.setattr(archiver, name, 0.01)


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "archive"


@pytest.fixture
def config(tmp_path):
    return config_for(tmp_path / "data")


@asynccontextmanager
async def member(config):
    async with running(config), Client(config.advertise_client_urls[0]) as client:
        await served(client)

        async def knows_its_directory():
            return (await client._calls.read(ARCHIVE_LOG, ArchiveLogRequest())).origin.members

        await wait_until(knows_its_directory, "the member has recorded its incarnation", poll_s=0.01)
        yield client


@pytest.fixture
async def client(config):
    async with member(config) as client:
        yield client


def run(client, directory, *, base_interval_s=1000, retention_s=1000):
    return Archiver(client, str(directory), base_interval_s=base_interval_s, retention_s=retention_s).run()


@asynccontextmanager
async def following(client, directory, **settings):
    """Archive during the block, and until the archive has the cluster's last revision."""
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(run(client, directory, **settings))
        await caught_up(client, directory)
        yield
        await caught_up(client, directory)
        task.cancel()


async def caught_up(client, directory):
    revision = (await client.put("last", "")).header.revision

    async def has_it():
        with suppress(FileNotFoundError):
            plan = surveyed(directory).plan
            return plan and plan.moment.revision >= revision

    await wait_until(has_it, "the archive is up to date", poll_s=0.01)


async def assert_restores(client, directory, revision=None):
    revision, found = await asyncio.to_thread(lambda: hash_of(saved(directory, Target(revision=revision))))
    assert found == (await client.hash_kv(client.endpoints[0], revision=revision)).hash


@pytest.mark.slow
async def test_a_restart_resumes_and_leaves_finished_files_alone(client, directory, monkeypatch):
    monkeypatch.setattr(service, "BULK_REPLY_BYTES", 1000)
    async with following(client, directory):
        with pytest.raises(ArchiveRefused, match="another `quorumlog snapshot follow`"):
            await run(client, directory)
    before = {path: path.read_bytes() for path in directory.iterdir()}
    missed = [(await client.put(f"k{n}", "v" * 5000)).header.revision for n in range(5)]
    async with following(client, directory):
        await client.delete_prefix("k")
    assert {path: path.read_bytes() for path in before} == before
    assert len(list(directory.glob("*.qbase"))) == 1
    assert {path.stat().st_mode & 0o77 for path in (directory, *directory.iterdir())} == {0}
    await assert_restores(client, directory, missed[2])
    await assert_restores(client, directory)


@pytest.mark.slow
async def test_the_archive_lacks_the_key_that_signs_tokens(client, directory, monkeypatch):
    keys = []
    real = auth.secrets.token_bytes
    monkeypatch.setattr(auth.secrets, "token_bytes", lambda size=32: keys.append(real(size)) or keys[-1])
    for user in ("root", "ada"):
        await client.auth.user_add(user, "secret")
    await client.auth.user_grant_role("root", "root")
    await client.auth.enable()
    async with Client(client.endpoints, user="ada", password="secret") as ada:
        with pytest.raises(PermissionDenied):
            await run(ada, directory)
    async with Client(client.endpoints, user="root", password="secret") as root, following(root, directory):
        await root.auth.disable()
        await client.auth.enable()  # the base has one key, and this command another
    keys = [key for key in keys if len(key) == auth.KEY_BYTES]
    data = b"".join(path.read_bytes() for path in directory.iterdir())
    assert len(keys) >= 2 and not any(key in data for key in keys)
    with restored(await asyncio.to_thread(saved, directory)) as store:
        assert store.auth.is_enabled and set(store.auth.users) == {"root", "ada"} and not store.auth.token_key


async def test_a_full_disk_loses_nothing(client, directory, monkeypatch, caplog):
    is_reached = asyncio.Event()

    def fail(*_, **__):
        is_reached.set()
        raise OSError(errno.ENOSPC, "No space left on device")

    async with following(client, directory):
        with monkeypatch.context() as patch:
            patch.setattr(writer, "sync_file", fail)
            await is_reached.wait()
            revision = (await client.put("k", "v")).header.revision
    assert "No space left on device" in caplog.text
    await assert_restores(client, directory, revision)


@pytest.mark.slow
async def test_a_base_is_usable_although_the_log_is_compacted_meanwhile(client, directory, monkeypatch):
    began, may_end, first_index = asyncio.Event(), asyncio.Event(), 0
    chunks, committed = service._chunks, Node.committed

    async def slow_chunks(*arguments):
        began.set()
        await may_end.wait()
        async for chunk in chunks(*arguments):
            yield chunk

    def compacting(node, after, *, through):
        nonlocal first_index
        if after < first_index:
            raise Compacted("gone")
        first_index = after
        return committed(node, after, through=through)

    async def write_during_base():
        await began.wait()
        revision = (await client.put("k", "v")).header.revision
        index = (await client.status(client.endpoints[0])).raft_applied_index
        await wait_until(lambda: asyncio.sleep(0, first_index >= index), "the put is compacted", poll_s=0.01)
        may_end.set()
        return revision

    monkeypatch.setattr(service, "_chunks", slow_chunks)
    monkeypatch.setattr(Node, "committed", compacting)
    writing = asyncio.create_task(write_during_base())
    async with following(client, directory):
        pass
    assert len(surveyed(directory).spans) == 1
    await assert_restores(client, directory, await writing)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("pattern", ["*.qbase", "*.qlog"])
async def test_a_restart_makes_up_for_a_damaged_file(client, directory, pattern):
    async with following(client, directory):
        pass
    flip(next(directory.glob(pattern)), -20)
    async with following(client, directory):
        pass
    await assert_restores(client, directory)


@pytest.mark.slow
async def test_a_base_is_taken_after_somebody_has_emptied_the_directory(client, directory, monkeypatch):
    async with following(client, directory):
        pass
    next(directory.glob("*.qlog")).rename(directory / "9100000000.qlog")  # as in an old archive
    next(directory.glob("*.qbase")).unlink()
    monkeypatch.setattr(writer, "SEGMENT_S_MAX", 0.05)
    async with following(client, directory):
        directory.rename(directory.with_name("old"))
        directory.mkdir()
    await assert_restores(client, directory)


@pytest.mark.slow
async def test_commands_may_take_longer_than_the_timeout_to_arrive(client, directory, monkeypatch):
    add_commands = service.ArchiveService._add_commands

    async def over_a_slow_link(self, record, after):
        await add_commands(self, record, after)
        if any(b"large" in command.data for command in record.commands):
            await asyncio.sleep(0.4)

    monkeypatch.setattr(service.ArchiveService, "_add_commands", over_a_slow_link)
    async with Client(client.endpoints, timeout_s=0.2) as impatient, asyncio.TaskGroup() as tasks:
        task = tasks.create_task(run(impatient, directory))
        await caught_up(client, directory)
        await caught_up(client, directory)  # now it has a small command, which each retry checks first
        await client.put("large", "v")
        await caught_up(client, directory)
        task.cancel()


@pytest.mark.slow
async def test_new_bases_are_taken_and_old_files_deleted(client, directory):
    async with following(client, directory, base_interval_s=0.05, retention_s=0.05):
        first = min(directory.glob("*.qlog*")).name.removesuffix(".open")
        await wait_until(lambda: asyncio.sleep(0, not list(directory.glob(f"{first}*"))), "it is deleted")
    await assert_restores(client, directory)


@pytest.mark.slow
async def test_a_clock_that_jumps_ahead_does_not_end_the_retention(client, directory, monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_S_MAX", 0.02)
    now_ms = archiver._now_ms

    def bases():
        return sorted(directory.glob("*.qbase"))

    async with following(client, directory, retention_s=5000):
        [first] = bases()
        for years in (1, 2, 3):
            monkeypatch.setattr(archiver, "_now_ms", lambda years=years: now_ms() + years * 365 * 86_400_000)
            last = bases()[-1]
            await wait_until(
                lambda last=last: asyncio.sleep(0, bases()[-1] > last), "a base is due", poll_s=0.01
            )
    assert first.exists()


async def test_members_hear_only_of_an_archive_that_is_up_to_date(client, directory, monkeypatch):
    claims = []

    def request(**fields):
        claims.append(fields["is_up_to_date"])
        return ArchiveLogRequest(**fields)

    async def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async def claims_are(expected):
        claims.clear()
        await wait_until(lambda: asyncio.sleep(0, claims[-5:] == [expected] * 5), f"{expected}", poll_s=0.01)

    monkeypatch.setattr(archiver, "ArchiveLogRequest", request)
    async with asyncio.TaskGroup() as tasks:
        with monkeypatch.context() as patch:
            patch.setattr(Archiver, "_take_base", fail)
            task = tasks.create_task(run(client, directory))
            await wait_until(lambda: asyncio.sleep(0, len(claims) > 10), "it polls", poll_s=0.01)
            assert not any(claims)
        await claims_are(True)
        monkeypatch.setattr(writer, "sync_file", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        monkeypatch.setattr(writer.Writer, "recover", Mock())
        await claims_are(False)
        task.cancel()


@pytest.mark.slow
async def test_a_restored_cluster_gets_a_new_archive_and_an_empty_one_none(
    config, directory, tmp_path, caplog
):
    data, backup = tmp_path / "data", tmp_path / "backup"

    async def lose_all_and_restore():
        shutil.rmtree(data)
        with backup.open("rb") as file:
            restore(file, str(data), config.node_id, config.members, bump_revision=1000)

    async with Client(config.advertise_client_urls[0], timeout_s=1) as own, asyncio.TaskGroup() as tasks:
        async with member(config) as client:
            task = tasks.create_task(run(own, directory))
            await caught_up(client, directory)
            backup.write_bytes(await asyncio.to_thread(saved, directory))
        shutil.rmtree(data)
        async with member(config):
            await wait_until(lambda: asyncio.sleep(0, "another cluster" in caplog.text), "it is refused")
        assert len(archives_in(str(directory))) == 1
        for count in (2, 3):  # the same file twice gives the same id
            await lose_all_and_restore()
            async with member(config) as client:

                async def has_begun(count=count):
                    return len(archives_in(str(directory))) == count

                await wait_until(has_begun, "a new archive has begun")
                await caught_up(client, directory)
                await assert_restores(client, directory)
        task.cancel()
    assert all(Survey(each.files).plan for each in archives_in(str(directory)))


@pytest.mark.slow
async def test_another_cluster_with_the_same_id_is_refused(config, directory, tmp_path, monkeypatch):
    monkeypatch.setattr("raft.runtime.membership.first_vote.WAIT_AFTER_COPY_S", 0.1)
    data, older = tmp_path / "data", tmp_path / "older"
    async with member(config):
        pass
    shutil.copytree(data, older)
    async with member(config) as client, following(client, directory):
        pass
    before = sorted(directory.iterdir())

    shutil.rmtree(data)
    async with member(config) as client:
        with pytest.raises(ArchiveRefused, match="all its data directories are new"):
            await run(client, directory)

    shutil.rmtree(data)
    shutil.copytree(older, data)
    async with member(config) as client:
        for _ in range(10):
            await client.put("other", "history")
        with pytest.raises(ArchiveRefused, match="does not have the archive's entry"):
            await run(client, directory)
    assert sorted(directory.iterdir()) == before


@pytest.mark.slow
async def test_doctor_remembers_the_archiver_and_hears_of_a_refusal(config, directory, tmp_path, monkeypatch):
    monkeypatch.setattr(last_archived, "INTERVAL_S", 0.01)
    monkeypatch.setattr(doctor, "SILENT_S", -10)
    file = tmp_path / "data" / last_archived.NAME

    async def says(text):
        [observed] = (await examine(client, 60, None)).observations
        found = [finding.what for finding in doctor.diagnose_archiver({"n1": observed})]
        return text in "".join(found) if text else not found

    async with member(config) as client:
        assert await says("")
        async with following(client, directory):
            await wait_until(lambda: asyncio.to_thread(file.exists), "the report is stored")
    async with member(config) as client:
        assert await says("has been silent")
        file.unlink()
        await wait_until(lambda: says(""), "the archiver is forgotten")

    shutil.rmtree(tmp_path / "data")
    async with member(config) as client:
        with pytest.raises(ArchiveRefused):
            await run(client, directory)
        assert await says("refuses this cluster")


@pytest.mark.slow
async def test_each_backup_has_the_labels_of_its_moment(config, directory, tmp_path):
    file, expected = tmp_path / "backup.snap", {}
    async with member(config) as client:
        await client.ack_set_labels(config.node_id, [("zone", "base")])
        async with following(client, directory):
            for labels in (None, {"zone": "b", "rack": "7"}, {}, {"zone": "c"}):
                if labels is not None:
                    await client.ack_set_labels(config.node_id, labels.items())
                for _ in range(2):  # only the first record after a change has them
                    await caught_up(client, directory)
                revision = (await client.put("key", "")).header.revision
                expected[revision] = {"zone": "base"} if labels is None else labels
                await caught_up(client, directory)
        file.write_bytes(b"".join([chunk async for chunk in client.snapshot()]))
    assert check_backup(str(file))[0].labels == {config.name: {"zone": "c"}}
    await snapshot("save", file, "--force", "--data-dir", config.data_dir)
    assert check_backup(str(file))[0].labels == {config.name: {"zone": "c"}}
    for revision, labels in expected.items():
        await snapshot("save", file, "--force", "--from", directory, "--revision", revision)
        assert check_backup(str(file))[0].labels.get(config.name, {}) == labels
