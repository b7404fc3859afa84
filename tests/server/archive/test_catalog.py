"""Which of the archives in a directory is the newest, and how the others are reached."""

import itertools
import json
import shutil
from contextlib import closing

import pytest

from kvstore.pb.archive_pb2 import ArchiveOrigin
from quorumlog_cli.main import main
from quorumlog_server.archive.catalog import archives_in, is_successor
from tests.server.archive.archives import Recorder, flip, put


def cluster(number, disk, parent=0):
    return ArchiveOrigin(
        cluster_id=number, parent_cluster_id=parent, members=[{"id": 1, "incarnation": disk}]
    )


FIRST, WIPED, STRANGER = cluster(7, 1), cluster(7, 2), cluster(8, 3, parent=5)
RESTORED, RESTORED_AGAIN = cluster(9, 4, parent=7), cluster(10, 5, parent=7)


@pytest.fixture
def bucket(tmp_path):
    return tmp_path / "bucket"


@pytest.fixture
def copy(tmp_path, bucket):
    names = itertools.count()

    def record_and_copy(origin, time_s, revision, *, bases=1, is_old=False, directory=None):
        """Archive a cluster that is at `revision`, and copy that to the bucket. `is_old`: as 0.12.0 does."""
        with closing(Recorder(tmp_path / str(directory or next(names)), origin)) as recorder:
            if not is_old:
                recorder.writer.recover()
                recorder.writer.begin_archive(origin)
            recorder.apply(*[put("k")] * (revision - 2))
            recorder.forget()
            for offset_s in range(bases):
                recorder.base(time_s + offset_s)
            recorder.writer.finish_segment()
        shutil.copytree(recorder.directory, bucket, dirs_exist_ok=True)

    return record_and_copy


@pytest.fixture
def save(tmp_path, bucket, capsys):
    def revision_or_error(*flags):
        words = ["snapshot", "save", tmp_path / "backup", "--force", "--from", bucket, "-o", "json", *flags]
        status, (out, err) = main(list(map(str, words))), capsys.readouterr()
        return err if status else json.loads(out)["revision"]

    return revision_or_error


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("origin", [FIRST, RESTORED], ids=["another machine", "a restore"])
@pytest.mark.parametrize("is_old", [False, True])
def test_a_later_archive_in_a_copy_is_the_newest(copy, save, bucket, capsys, origin, is_old):
    copy(FIRST, 100, 5, bases=4, is_old=is_old)
    copy(origin, 200, 6)
    assert save() == 6
    assert save("--time", "1970-01-01T00:01:41Z") == save("--revision", 5) == 5
    assert save("--archive", 1 if is_old else 100) == 5
    assert "no archive 3" in save("--archive", 3)
    assert main(["snapshot", "status", str(bucket), "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["older_archives"] == [1 if is_old else 100]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("origin", "time_s", "revision"),
    [(WIPED, 200, 9), (STRANGER, 200, 9), (FIRST, 200, 3), (FIRST, 50, 9), (RESTORED, 101, 9)],
    ids=["wiped", "a stranger", "rolled back", "a clock that is behind", "a test copy that runs beside it"],
)
def test_without_proof_the_user_must_choose(copy, save, bucket, origin, time_s, revision):
    copy(FIRST, 100, 5, bases=4, is_old=True)
    copy(origin, time_s, revision)
    assert f"--archive {time_s} (cluster {origin.cluster_id:x}" in save()
    assert main(["snapshot", "status", str(bucket)]) == 2
    assert (save("--archive", 1), save("--archive", time_s)) == (5, revision)


def test_the_order_in_one_directory_needs_no_clock(copy, save):
    copy(FIRST, 900, 5, directory="one")
    copy(RESTORED, 500, 6, directory="one")
    copy(RESTORED_AGAIN, 100, 5, directory="one")
    assert save() == 5 and save("--archive", 902) == 6
    assert "several clusters" in save("--revision", 5)


def test_the_order_passes_through_an_archive_in_between(copy, save):
    copy(FIRST, 100, 5)
    copy(RESTORED, 200, 6)
    copy(cluster(11, 6, parent=9), 300, 7)
    assert save() == 7


@pytest.mark.parametrize("lost", [(), ("0000000001.qlog",)])
def test_an_archive_of_0_12_0_that_has_overwritten_part_of_another(copy, save, bucket, lost):
    copy(FIRST, 100, 5, bases=4, is_old=True)
    kept = {name: (bucket / name).read_bytes() for name in lost}
    copy(FIRST, 200, 6, is_old=True)
    for name, content in kept.items():  # the new one was still open
        (bucket / name).write_bytes(content)
    assert save() == 6


def test_a_newest_archive_that_is_damaged_is_not_passed_over(copy, save, bucket):
    copy(FIRST, 100, 5, directory="one")
    copy(RESTORED, 100, 6, directory="one")
    for name in ("0000000102.qbase", "0000000102.qlog"):
        flip(bucket / name, 30)
        assert "--archive 100" in save()


def test_only_a_new_cluster_of_the_family_is_a_successor(copy, bucket):
    def successors():
        origins = (FIRST, WIPED, STRANGER, RESTORED, RESTORED_AGAIN)
        return [each for each in origins if is_successor(each, archives_in(str(bucket)))]

    copy(FIRST, 100, 5)
    assert successors() == [RESTORED, RESTORED_AGAIN]
    shutil.rmtree(bucket)  # it has expired
    copy(RESTORED, 200, 6)
    assert successors() == [RESTORED_AGAIN]
