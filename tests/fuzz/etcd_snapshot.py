"""Fuzzes the reader of etcd's snapshots. It must refuse a file, or yield a state that a member accepts.

The files have no hash, which would refuse every mutation.
"""

from contextlib import suppress
from random import Random

import atheris

from tests.fuzz import fuzz

with atheris.instrument_imports(include=["kvstore"]):
    from kvstore.auth.state import Auth
    from kvstore.mvcc.keys import META_AUTH
    from kvstore.snapshots.backup import SnapshotUnusable
    from tests.support.kvstore.etcd_files import read, sample, snapshot


def check(data: bytes) -> None:
    with suppress(SnapshotUnusable):
        _, records = read(data, skip_hash_check=True)
        auth = Auth(records.get(META_AUTH))
        for user in auth.users:
            auth.permissions(user)


def mutate(data: bytes, size_max: int, seed: int) -> bytes:
    """Mutate a few bytes in place. An insertion would shift all later pages, and be refused at once."""
    random = Random(seed)
    start = random.choice([position for position, byte in enumerate(data) if byte] or [0])
    part = data[start : start + random.choice((1, 4, 32))]
    return (
        data[:start]
        + atheris.Mutate(part, len(part) or 1).ljust(len(part), b"\x00")
        + data[start + len(part) :]
    )


if __name__ == "__main__":
    fuzz("etcd_snapshot", check, [snapshot()[:-32], sample()[:-32]], custom_mutator=mutate)
