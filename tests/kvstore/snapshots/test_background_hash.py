"""The hash of a backup is computed in a thread."""

import hashlib
import random
import threading

from kvstore.snapshots.contents import JOB_BYTES, BackgroundHash


async def test_the_hash_is_that_of_the_whole_stream_and_the_loop_computes_only_its_end(monkeypatch):
    source, digest, on_loop = random.Random(1), BackgroundHash(), []
    add = digest._add

    def recording(pieces):
        if threading.current_thread() is threading.main_thread():
            on_loop.extend(pieces)
        add(pieces)

    monkeypatch.setattr(digest, "_add", recording)
    pieces = [source.randbytes(source.choice([0, 9, JOB_BYTES // 3, JOB_BYTES])) for _ in range(20)] + [
        b"end"
    ]
    for piece in pieces:
        await digest.update(piece)
    whole = b"".join(pieces)
    assert ((await digest.finish()).digest(), digest.size_bytes) == (
        hashlib.sha256(whole).digest(),
        len(whole),
    )
    assert sum(map(len, on_loop)) < JOB_BYTES < len(whole)
