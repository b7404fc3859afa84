"""Which moments an archive restores, and what it says about the others."""

import asyncio
import errno
import io
import json
import shutil
import time
from contextlib import closing, suppress
from functools import partial

import pytest

from kvstore.auth.checked import Precondition, only_if
from kvstore.batches import encode_batch, encode_txn
from kvstore.commands import CommandKind, encode_command
from kvstore.mvcc import deletes
from kvstore.mvcc.sessions import wrap_in_session
from kvstore.pb.archive_pb2 import ArchiveHeader
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest
from kvstore.snapshots.progress import no_progress
from kvstore.storage.errors import state_failed
from quorumlog_cli.main import main
from quorumlog_server.archive import files, replay
from quorumlog_server.archive.survey import Survey, Target, survey_for
from quorumlog_server.archive.writer import Writer, delete_before
from tests.server.archive.archives import (
    Recorder,
    flip,
    hash_of,
    newest_files,
    put,
    put_request,
    restored,
    saved,
    surveyed,
)


@pytest.fixture
def archive(tmp_path):
    """An archive with a base of revision 2 at 100 s."""
    with closing(Recorder(tmp_path)) as recorder:
        recorder.base(100)
        yield recorder


def revision_at(archive, time_s):
    plan = survey_for(newest_files(archive.directory), Target(round(time_s * 1000)), no_progress).plan
    return plan and plan.moment.revision


def expected(archive, revision):
    return revision, asyncio.run(archive.store.hash_revisions(revision))[0]


def spans(archive):
    found = surveyed(archive.directory).spans
    return [(span.first.revision, span.last.revision, span.follows_gap) for span in found]


def lease(**fields):
    return encode_command(CommandKind.LEASE, LeaseCommand(**fields).SerializeToString())


def tag(session):
    return b"".join(number.to_bytes(8) for number in (1, session, 1, 0))


@pytest.mark.slow
def test_a_revision_within_a_log_entry_is_exact(archive):
    def puts(*keys):
        return encode_batch(CommandKind.PUTS, [put_request(key) for key in keys])

    archive.poll(
        101,
        puts("a", "b", "a"),
        encode_batch(CommandKind.TXNS, [encode_txn({"a": n}, {"t": b"1", "u": b"2"}, []) for n in (5, 1, 5)]),
        encode_batch(CommandKind.WRITES, [put("w"), put("lost", lease=9), put("x")]),
        wrap_in_session([tag(1)], put("once")),
        only_if(Precondition(1), wrap_in_session([tag(2), tag(1), tag(3)], puts("s", "once", "z"))),
        *(lease(grant={"id": n, "ttl_s": 1}) for n in (1, 2)),
        *(put(f"leased{n}", lease=n) for n in (1, 2)),
        *(lease(time={"from_ms": ms, "to_ms": ms + 250}) for ms in range(0, 5000, 250)),
        lease(expire={"ids": [1, 2]}),
    )
    assert archive.store.revision == 16
    for revision in range(2, 17):
        assert hash_of(saved(archive.directory, Target(revision=revision))) == expected(archive, revision)
    with restored(saved(archive.directory, Target(revision=15))) as store:
        assert store.leases.get(1) is None and store.leases.get(2) is not None


def test_a_retry_of_a_write_from_before_the_base_is_not_applied_again(archive):
    archive.apply(wrap_in_session([tag(1)], put("once")))
    archive.base(101)
    archive.poll(102, wrap_in_session([tag(1)], put("once")))
    assert hash_of(saved(archive.directory)) == expected(archive, 3)


def test_compactions_and_large_deletes_are_replayed(archive, monkeypatch):
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 3)
    delete = DeleteRangeRequest(key=b"k", range_end=b"l").SerializeToString()

    def round_of_writes():
        archive.apply(*(put(f"k{n}") for n in range(9)), encode_command(CommandKind.DELETE_RANGE, delete))
        compaction = CompactionRequest(revision=archive.store.revision - 3).SerializeToString()
        archive.apply(encode_command(CommandKind.COMPACT, compaction))

    round_of_writes()
    archive.base(101)  # with the background work of both undone
    round_of_writes()
    archive.poll(102, put("k1"))
    assert hash_of(saved(archive.directory)) == expected(archive, 23)


def test_a_time_gets_no_later_write(archive):
    archive.poll(101, put("a"))
    archive.poll(102, put("b"))
    archive.poll(900)  # nothing has changed, so the whole time is known
    times_s = (99.999, 100, 100.999, 101, 101.5, 102, 500, 900, 900.001)
    assert [revision_at(archive, each) for each in times_s] == [None, 2, 2, 3, 3, 4, 4, 4, None]
    assert hash_of(saved(archive.directory, Target(101_500))) == expected(archive, 3)


def test_what_was_fetched_late_is_restored_only_by_revision(archive):
    archive.poll(200, put("a"), put("b"), is_behind=True)
    assert hash_of(saved(archive.directory)) == expected(archive, 4)
    archive.poll(200.1, put("c"))
    assert spans(archive) == [(2, 2, True), (5, 5, False)]
    assert [revision_at(archive, each) for each in (150, 200, 200.1)] == [None, None, 5]
    assert hash_of(saved(archive.directory, Target(revision=3))) == expected(archive, 3)


def test_a_clock_that_steps_loses_nothing(archive):
    for time_s in (101, 9999, 102, 103, 50, 51):
        archive.poll(time_s, put("a"))
    assert [revision_at(archive, each) for each in (100.5, 102.5, 50.5, 5000)] == [2, 5, 7, None]
    assert hash_of(saved(archive.directory)) == expected(archive, 8)


def command(capsys, *words):
    status = main(["snapshot", *map(str, words)])
    return status, *capsys.readouterr()


def test_a_moment_in_a_gap_is_refused_with_the_nearest_ones(archive, tmp_path, capsys):
    save = ("save", tmp_path / "backup", "--from", archive.directory)
    archive.poll(101, put("a"))
    archive.apply(put("b"), put("c"))
    archive.forget()
    archive.poll(102)
    status, _, err = command(capsys, *save)
    assert status == 1 and "its newest writes" in err and "00:01:41.000Z (revision 3)" in err

    archive.base(103)
    archive.poll(104, put("d"))
    for moment in (("--revision", 4), ("--time", "1970-01-01T00:01:42Z")):
        status, _, err = command(capsys, *save, *moment)
        assert status == 1 and "41.000Z (revision 3) and --time 1970-01-01T00:01:43.000Z (revision 5)" in err
    assert not list(tmp_path.glob("backup*"))
    status, out, _ = command(capsys, "status", archive.directory, "-o", "json")
    assert status == 0
    assert [(span["restores"], span["to"]["revision"]) for span in json.loads(out)["spans"]] == [
        ("all", 3),
        ("nothing", 5),
        ("all", 6),
    ]
    assert command(capsys, *save, "--time", "1970-01-01T01:01:43.000+01:00")[0] == 0
    assert hash_of((tmp_path / "backup").read_bytes()) == expected(archive, 5)


@pytest.mark.parametrize("name", ["0000000001.qbase", "0000000001.qlog"])
def test_status_fails_if_the_newest_writes_cannot_be_restored(archive, capsys, name):
    archive.poll(101, put("a"))
    archive.writer.finish_segment()
    archive.poll(102, put("b"))
    (archive.directory / name).unlink()
    status, _, err = command(capsys, "status", archive.directory)
    assert status == 2 and "cannot restore its newest writes" in err


def test_status_lists_the_segments_whose_base_is_missing(archive, capsys):
    def periods():
        status, out, err = command(capsys, "status", archive.directory, "-o", "json")
        first = json.loads(out)["spans"][0]
        return status, (first["restores"], first["from"]), bool(err)

    archive.poll(101, put("a"))
    archive.base(102)
    assert periods() == (0, ("all", {"time_ms": 100_000, "revision": 2}), False)
    (archive.directory / "0000000001.qbase").unlink()
    assert periods() == (0, ("nothing", None), True)


def test_writes_after_the_last_moment_are_reported_and_can_be_chosen(archive, tmp_path, capsys):
    save = ("save", tmp_path / "backup", "--force", "--from", archive.directory)
    assert "later writes" not in command(capsys, *save)[1]
    archive.poll(200, put("a"), put("b"), is_behind=True)
    assert "00:01:40.000Z, and later writes up to revision 4" in command(capsys, *save)[1]
    assert "2 later log entries" in command(capsys, "status", archive.directory)[1]
    assert command(capsys, *save, "--revision", 3)[0] == 0
    assert hash_of((tmp_path / "backup").read_bytes()) == expected(archive, 3)
    status, _, err = command(capsys, *save, "--revision", 5)
    assert status == 1 and "ends at revision 4" in err


@pytest.mark.slow
def test_a_replay_needs_no_space_for_compacted_values(archive, tmp_path, monkeypatch):
    monkeypatch.setattr(replay, "_GARBAGE_BYTES_MIN", 0)
    archive.apply(encode_command(CommandKind.FORMAT, b""))
    for time_s in range(101, 121):
        archive.apply(*(put(f"k{n}", "v" * 500_000) for n in range(4)))
        compaction = CompactionRequest(revision=archive.store.revision).SerializeToString()
        archive.poll(time_s, encode_command(CommandKind.COMPACT, compaction))
    (work := tmp_path / "work").mkdir()
    sizes = []

    def measure(*_):
        with suppress(FileNotFoundError):
            sizes.append(sum(path.stat().st_size for path in work.rglob("*")))

    replay.save(surveyed(archive.directory), None, str(work), io.BytesIO(), measure)
    assert 2_000_000 < max(sizes) < 20_000_000  # of 40 MB


def test_files_that_expire_during_a_survey_are_not_damage(archive):
    for time_s in (101, 102, 103):
        archive.apply(put("a"))
        archive.base(time_s)

    def delete_after_the_first_segment(stage, fraction):
        if fraction > 2 / 8:
            delete_before(str(archive.directory), 103_000, no_progress, now_ms=103_000)

    survey = Survey(newest_files(archive.directory), on_progress=delete_after_the_first_segment)
    assert not survey.damage and [span.first.revision for span in survey.spans] == [5]


def test_a_full_disk_is_not_blamed_on_the_archive(archive, tmp_path, capsys, monkeypatch):
    def fail(path, **_):
        error = OSError(errno.ENOSPC, "No space left on device")
        raise state_failed(path, error) from error

    monkeypatch.setattr(replay, "Store", fail)
    status, _, err = command(capsys, "save", tmp_path / "backup", "--from", archive.directory)
    assert status == 6 and "No space left" in err and "member" not in err


def test_status_reports_silence(archive, capsys):
    status = ("status", archive.directory, "--fail-if-silent", "1h")
    for offset_s, exit_status in ((-7200, 5), (0, 0), (7200, 5)):
        archive.poll(time.time() + offset_s)
        assert command(capsys, *status)[0] == exit_status


def test_bad_arguments_are_refused(archive, tmp_path, capsys):
    for words, text in (
        (("save", tmp_path / "b", "--revision", 3), "needs --from"),
        (("save", tmp_path / "b", "--from", tmp_path / "none"), "No such file"),
        (("save", tmp_path / "b", "--from", archive.directory, "--data-dir", tmp_path), "either"),
        (("status", tmp_path), "is not an archive"),
        (("status", archive.directory / "0000000001.qbase", "--fail-if-silent", "1m"), "needs an archive"),
    ):
        status, _, err = command(capsys, *words)
        assert status == 2 and text in err


@pytest.mark.slow
def test_every_flipped_bit_and_every_cut_is_found(archive):
    archive.poll(101, put("a"))
    archive.writer.finish_segment()
    for path in archive.directory.iterdir():
        whole = path.read_bytes()
        for offset in range(len(whole)):
            flip(path, offset)
            assert (survey := surveyed(archive.directory)).damage and not survey.plan, (path, offset)
            path.write_bytes(whole[:offset])
            assert (survey := surveyed(archive.directory)).damage and not survey.plan, (path, offset)
            path.write_bytes(whole)


def test_damage_costs_only_the_moments_up_to_the_next_base(archive, capsys):
    archive.poll(101, put("a"))
    archive.poll(102, put("b"))
    archive.writer.finish_segment()
    archive.poll(103, put("c"))
    archive.base(104)
    archive.poll(105, put("d"))
    flip(archive.directory / "0000000001.qlog", -20)
    assert spans(archive) == [(2, 3, True), (5, 6, True)]
    status, _, err = command(capsys, "status", archive.directory)
    assert status == 2 and "0000000001.qlog is damaged at byte" in err
    (archive.directory / "0000000002.qlog").unlink()
    assert "between 1 and 3 are missing" in surveyed(archive.directory).damage[1]


def test_an_earlier_base_replaces_a_damaged_one(archive):
    archive.base(101)
    archive.poll(102, put("a"))
    flip(archive.directory / "0000000002.qbase", -20)
    assert hash_of(saved(archive.directory)) == expected(archive, 3)


@pytest.mark.slow
def test_the_writer_resumes_after_a_tail_that_is_torn_anywhere(archive, tmp_path):
    archive.writer.finish_segment()
    archive.poll(101, put("a"))
    archive.poll(102, put("b"))
    whole, indexes = (archive.directory / "0000000002.qlog.open").read_bytes(), []
    for size_bytes in range(len(whole) + 1):
        copy = shutil.copytree(archive.directory, tmp_path / str(size_bytes))
        (copy / "0000000002.qlog.open").write_bytes(whole[:size_bytes])
        before = surveyed(copy)
        writer = Writer(str(copy), 1000)
        writer.recover()
        after = surveyed(copy)
        assert not before.damage and not after.damage and not list(copy.glob("*.open"))
        assert before.plan.through == after.plan.through == writer.index
        indexes.append(writer.index)
    assert indexes == sorted(indexes) and set(indexes) == {1, 2, 3}


def test_the_last_command_is_found_behind_idle_segments(archive):
    archive.poll(101, put("a"))
    archive.base(102)
    archive.writer.recover()
    assert (archive.writer.index, archive.writer.last_command.data) == (2, put("a"))


def test_a_stale_copy_of_an_open_segment_is_ignored(archive):
    stale = (archive.directory / "0000000001.qlog.open").read_bytes()
    archive.poll(101, put("a"))
    archive.writer.finish_segment()
    (archive.directory / "0000000001.qlog.open").write_bytes(stale)
    assert spans(archive) == [(2, 3, True)]


def numbers_left_in(archive, time_s, **more):
    delete_before(str(archive.directory), time_s * 1000, no_progress, now_ms=10_000_000, **more)
    return sorted({file.number for file in files.list_files(str(archive.directory))})


def test_a_base_from_the_future_does_not_end_the_retention(archive):
    for time_s in (200, 99_999, 300, 400):
        archive.base(time_s)
    assert numbers_left_in(archive, 350) == [4, 5]


def test_retention_keeps_the_period_and_the_last_usable_base(archive):
    numbers_left = partial(numbers_left_in, archive)
    for time_s in (200, 300, 1, 400):  # the clock is wrong for one base
        archive.apply(put("a"))
        archive.base(time_s)
    assert numbers_left(199) == [1, 2, 3, 4, 5]
    assert numbers_left(250) == [2, 3, 4, 5]
    flip(archive.directory / "0000000005.qbase", -20)
    assert numbers_left(9999) == [4, 5]
    assert hash_of(saved(archive.directory)) == expected(archive, 6)


def test_a_later_version_is_refused(archive):
    header = files.pack_record(ArchiveHeader(version=2).SerializeToString())
    archive.writer.close()
    (archive.directory / "0000000002.qlog.open").write_bytes(files.MAGIC + header)
    for use in (lambda: surveyed(archive.directory), archive.writer.recover):
        with pytest.raises(files.ArchiveRefused, match="has format version 2"):
            use()
