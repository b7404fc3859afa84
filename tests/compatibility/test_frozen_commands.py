"""The effect of a kind of command never changes, since logs and archives hold raw commands for years.

A failure means that a handler has changed. Restore it, and give the new effect a new `CommandKind`.
"""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.offline.stopped_member import StoppedMember
from kvstore.store import Store
from raft import Inspection, inspect_directory, replay_log
from tests.compatibility import DATA, archives
from tests.support.releases import RELEASES, Release


def hash_after_log(found: Inspection, store: Store) -> object:
    with closing(store):
        replay_log(found, store)
        return asyncio.run(store.hash_all())


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_a_replay_of_the_whole_log_gives_the_recorded_state(release: Release, tmp_path: Path) -> None:
    for archive in (DATA / release.version).glob("*.tar.xz"):
        archives.unpack(archive, tmp_path / archive.name.partition(".")[0])
    recorded, replayed = {}, {}
    for member in [active.parents[1] for active in tmp_path.glob("*/*/state/active")]:
        name, found = str(member.relative_to(tmp_path)), inspect_directory(str(member))
        for work in (copy := Path(f"{member}.copy"), empty := Path(f"{member}.empty")):
            work.mkdir()
        # Without the log, a state that cannot be read raises an error, and is not rebuilt.
        recorded[name] = hash_after_log(found, StoppedMember(found, b"", str(copy), has_log=False).store)
        replayed[name] = hash_after_log(found, Store(str(empty)))
    assert recorded.keys() >= {"store/n1", "store/n2", "store/n3"}
    assert replayed == recorded
