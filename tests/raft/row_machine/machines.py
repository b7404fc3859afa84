"""A RowMachine without a node, and a program for it."""

import json
from pathlib import Path

import raft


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
        case ["close", number]:
            return rows.pop(f"account/{number:07}")
        case _:
            raise raft.Refused("unknown command")
    return None


def opened(directory: Path, apply=ledger) -> raft.RowMachine:
    directory.mkdir(exist_ok=True)
    machine = raft.RowMachine(apply)
    machine.use_directory(str(directory))
    return machine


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
