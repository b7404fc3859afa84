"""Which writes share a txn of etcd."""

import pytest

from coordinator.execution import bulk
from coordinator.storage.etcd.kv import GROUP_BYTES_MAX, GROUP_WRITES_MAX, txn_groups
from coordinator.storage.kv import Write, combined


def put(key: str, *compared: str, value: bytes = b"") -> Write:
    return Write(dict.fromkeys(compared, 1), {key: value})


def test_writes_that_only_compare_the_same_key_share_a_txn() -> None:
    assert txn_groups([put("a", "a", "registry"), put("b", "b", "registry")]) == [[0, 1]]


@pytest.mark.parametrize(
    "second",
    [
        put("a"),
        put("b", "a"),
        put("registry"),
        Write(deletes=["a"]),
        combined([put("b"), Write(needs_own_revision=True)]),
        Write(deleted_ranges=[("x", "y")]),
        put("b", value=bytes(GROUP_BYTES_MAX)),
        Write(deletes=[str(number) for number in range(97)]),
    ],
)
def test_writes_that_conflict_or_are_large_do_not(second: Write) -> None:
    assert txn_groups([put("a", "registry"), second]) == [[0], [1]]


def test_a_txn_has_a_limited_number_of_writes() -> None:
    assert [*map(len, txn_groups(put(str(number)) for number in range(40)))] == [
        GROUP_WRITES_MAX,
        40 - GROUP_WRITES_MAX,
    ]


def test_a_bulk_write_has_no_more_conditions_than_etcd_accepts() -> None:
    writes = [put(f"{number}", f"{number}/run", f"{number}/state") for number in range(100)]
    assert max(len(combined(group).conditions) for group in bulk.groups(writes)) == bulk.OPERATIONS_MAX
