"""Shows packed transactions with their usual keys, to tests that look at the store itself."""

from collections.abc import Collection, Mapping

from coordinator.storage import keys, packing


def unpacked(values: Mapping[str, bytes | None], deleted: Collection[str] = ()) -> dict[str, bytes | None]:
    """Unpack the states among `values`. Leave out the records that the same write has `deleted`, since it
    has only moved them."""
    found = {}
    for key, value in values.items():
        if value and key.endswith(keys.STATE_END) and packing.is_packed(value):
            group = key.removesuffix(keys.STATE)
            records = {group + name: record for name, record in packing.unpack(value).items()}
            found |= {each: record for each, record in records.items() if each not in deleted}
        else:
            found[key] = value
    return found


def records_of(disk, gid: str) -> dict[str, bytes]:
    """Return the records of a transaction by their keys, in order."""
    group = keys.group(gid)
    stored = {key: item.value for key, item in disk.items.items() if key.startswith(group)}
    return dict(sorted(unpacked(stored).items()))
