"""The fault types and workload features of a simulation profile, called its *parts*. Each can be disabled by
name, either to minimize a failing run (tests/raft_simulator/minimise.py) or to see whether a failure depends
on it (`--without`).

Disabling a part leaves the other random settings unchanged. The run still takes a different course, because
the nodes react to different events, so a smaller failing run can only be found by trial and error.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from raft.testing.faults.profile import AckFaults, MembershipSettings, Profile


def _set_fields(**values: Any) -> Callable[[Profile], Profile]:
    return lambda profile: replace(profile, **values)


def _set_nested_fields(name: str, **values: Any) -> Callable[[Profile], Profile]:
    """Return a function that sets `values` in the profile's nested settings `name`."""
    return lambda profile: replace(profile, **{name: replace(getattr(profile, name), **values)})


def _without_crashes(profile: Profile) -> Profile:
    snapshots = replace(profile.snapshots, crash_at_step=0.0)
    return replace(profile, crash_ticks=0.0, crash_after_event=0.0, crash_in_write=0.0, snapshots=snapshots)


def _without_clock_skew(profile: Profile) -> Profile:
    return replace(profile, clock_skew=0.0, environment=replace(profile.environment, speeds=1.0))


def _without_lost_states(profile: Profile) -> Profile:
    return replace(profile, keep_state=1.0, snapshots=replace(profile.snapshots, lose_state=0.0))


PARTS: dict[str, Callable[[Profile], Profile]] = {
    "changes": _set_fields(membership=MembershipSettings()),  # membership changes
    "transfers": _set_nested_fields("membership", transfer_ticks=0.0),  # leadership transfers
    "crashes": _without_crashes,
    "stops": _set_fields(stop_ticks=0.0),  # graceful shutdowns
    "partitions": _set_fields(partition_ticks=0.0),
    "cuts-at-moments": _set_fields(cut_after_event=0.0),  # partitions right after an election or a commit
    "shapes": _set_nested_fields("environment", shape_ticks=0.0),  # the topologies in partitions.py
    "pauses": _set_fields(pause_ticks=0.0),
    "stalls": _set_nested_fields("environment", stall_ticks=0.0),  # disks that hang temporarily
    "garbled-writes": _set_nested_fields("environment", garble=0.0),
    "slow-nodes": _set_nested_fields("environment", slow_node_ticks=0.0),
    "wrong-clocks": _without_clock_skew,
    "slow-disks": _set_fields(slow_disk_ticks=0.0),
    "disk-errors": _set_fields(disk_error_ticks=0.0),
    "refusals": _set_fields(refusals=False),  # reports of refused connections
    "nudges": _set_fields(campaign_ticks=0.0),  # forced elections
    "compaction": _set_nested_fields("snapshots", compacts=False),
    "lost-states": _without_lost_states,
    "lost-data": _set_fields(lose_data=0.0),
    "older-disks": _set_fields(older_disks=0.0),  # disks that are rolled back or wiped
    "acks": _set_fields(acks=AckFaults()),  # changes of the ack policy
    "priorities": _set_fields(priority_ticks=0.0),
    "thin-links": _set_nested_fields("network", bytes_per_tick=0),  # limited bandwidth
    "unasked-snapshots": _set_nested_fields("snapshots", unsolicited_ticks=0.0),
    "broken-pipes": _set_nested_fields("snapshots", break_pipe=0.0, frame_delay_max=0),  # snapshot streams
    "drops": _set_nested_fields("network", drop=0.0),
    "duplicates": _set_nested_fields("network", duplicate=0.0),
    "late-messages": _set_nested_fields("network", slow=0.0),
    "reordering": _set_nested_fields("network", in_order=True),
    "batching": _set_fields(batching=0.0),
    "small-appends": _set_nested_fields("core", append_bytes_max=1 << 20, inflight_messages_max=64),
    "padding": _set_fields(padding_bytes_max=0),  # large commands
    "compares": _set_fields(compare_share=0.0),  # compare-and-put writes
    "reads": _set_fields(read_share=0.0),
    "clients": _set_fields(clients=1),  # concurrent clients
    "lasting-faults": _set_nested_fields("environment", lasting=()),  # faults that are never repaired
}
"""Maps the name of each part to a function that disables it. The parts with the most impact come first."""


def parts_of(profile: Profile) -> list[str]:
    """Return the names of the parts that are enabled in `profile`."""
    return [name for name, disable in PARTS.items() if disable(profile) != profile]


def without_parts(profile: Profile, names: Iterable[str]) -> Profile:
    for name in names:
        profile = PARTS[name](profile)
    return profile
