"""A RowMachine without a node, and a program for it."""

import json
from itertools import islice
from pathlib import Path

import raft
from raft.row_machine import machine as row_machine
from raft.row_machine import replica


def ledger(rows, command):
    match command:
        case ["open", first, end]:
            for number in range(first, end):
                rows[f"account/{number:07}"] = {"balance": 100, "owner": f"customer {number}"}
        case ["move", source, target, amount]:
            rows[f"account/{target:07}"]["balance"] += amount
            payer = rows[f"account/{source:07}"]
            payer["balance"] -= amount
            if payer["balance"] < 0:
                raise raft.Refused("not enough money")
            return payer["balance"]
        case ["sweep", number]:  # the two accounts after this one give the next one a euro each
            page = [row for _, row in islice(rows.scan("account/", after=f"account/{number:07}"), 3)]
            for row in page[:-1]:
                row["balance"] -= 1
                page[-1]["balance"] += 1
        case ["count"]:
            rows["account/0000000"]["count"] = count = rows["account/0000000"].get("count", 0) + 1
            return count
        case ["close", number]:
            return rows.pop(f"account/{number:07}")
        case _:
            raise raft.Refused("unknown command")
    return None


def opened(directory: Path, apply=ledger, **options) -> raft.RowMachine:
    directory.mkdir(exist_ok=True)
    machine = raft.RowMachine(apply, **options)
    machine.use_directory(str(directory))
    return machine


def shrink_cache(monkeypatch) -> dict:
    """Return the options for a cache of a few rows, which flushes and spills all the time."""
    monkeypatch.setattr(row_machine, "CACHE_BYTES_MIN", 0)
    monkeypatch.setattr(replica, "BATCH_BYTES_MAX", 300)
    return {"cache_bytes": 2000}


def run(machine, *commands) -> list:
    """Apply commands as one batch, and return their results."""
    first = machine.applied_index + 1
    batch = [
        raft.Command(index, 1, command if type(command) is bytes else json.dumps(command).encode())
        for index, command in enumerate(commands, first)
    ]
    return machine.apply(batch, first + len(batch) - 1)


def flush(machine) -> int:
    machine.finish_write()
    return machine.flush()


def copy_state(sender, receiver) -> None:
    source, sink = sender.open_snapshot(), receiver.begin_restore()
    try:
        for chunk in source.chunks(None):
            sink.write(chunk.data)
        sink.finish()
    except Exception:
        sink.discard()
        raise
    finally:
        source.close()
    sink.commit()
    receiver.restore(sink, source.index)
