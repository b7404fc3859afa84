"""An archive of each version still restores what its cluster had. record.py has made them."""

import json
import shutil
from pathlib import Path

import pytest

from quorumlog_server.archive.files import VERSION
from quorumlog_server.archive.survey import Target
from tests.server.archive.archives import hash_of, restored, saved, surveyed


@pytest.mark.parametrize("version", range(1, VERSION + 1))
def test_a_recorded_archive_restores_every_revision(version, tmp_path):
    directory = shutil.copytree(Path(__file__).parent / "data" / f"version-{version}", tmp_path / "archive")
    hashes = {int(key): value for key, value in json.loads((directory / "hashes.json").read_text()).items()}
    assert not surveyed(directory).damage and len(hashes) == 10
    for revision, expected in hashes.items():
        assert hash_of(saved(directory, Target(revision=revision))) == (revision, expected)

    from_last_base = saved(directory)
    for base in sorted(directory.glob("*.qbase"))[1:]:
        base.unlink()
    assert saved(directory) == from_last_base, "the replay passes a switch of the storage format"
    with restored(from_last_base) as store:
        assert store.auth.is_enabled and set(store.auth.users) == {"root"} and store.leases.get(7)
