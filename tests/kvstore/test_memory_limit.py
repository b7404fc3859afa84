"""The lowest limit counts, and the index of keys takes a share of it."""

import pytest

from kvstore.mvcc import known_keys
from kvstore.mvcc.known_keys import memory_limit_bytes


@pytest.mark.parametrize(
    ("own", "files", "expected"),
    [
        ("0::/", {"memory.max": "1000\n"}, 1000),
        ("0::/a/b", {"a/b/memory.max": "max\n", "a/memory.max": "2000\n"}, 2000),
        ("4:memory:/docker/1", {"memory/memory.limit_in_bytes": "3000\n"}, 3000),
        ("0::/", {"memory.max": "max\n"}, None),
    ],
)
def test_the_limit_of_a_cgroup(tmp_path, own: str, files: dict[str, str], expected: int | None) -> None:
    machine = memory_limit_bytes(tmp_path)
    for name, text in {
        "proc/self/cgroup": own,
        **{f"sys/fs/cgroup/{n}": t for n, t in files.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_limit_bytes(tmp_path) == (expected or machine)


@pytest.mark.parametrize(("memory_mib", "index_mib"), [(256, 512), (2048, 682), (3072, 1024), (65_536, 1024)])
def test_the_index_of_keys_may_take_a_third(monkeypatch, memory_mib: int, index_mib: int) -> None:
    monkeypatch.setattr(known_keys, "memory_limit_bytes", lambda: memory_mib << 20)
    assert known_keys.index_limit_bytes() >> 20 == index_mib
