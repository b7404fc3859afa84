"""The kinds of load. A seed has one, so that it does few things, and does them hard.

A load names its clients, and the settings that it needs (settings.py). From a list, the seed chooses one,
also if the whole load is a list.
"""

import math

PROCESSES = ("kill", "stop", "reboot", "pause")
CUTS = ("isolation", "one_way_cuts")
DISKS = ("slow_disk", "full_disk", "damaged_value")
ALL_FAULTS = (*PROCESSES, *CUTS, *DISKS, "thin_links", "resets", "leader_move", "new_labels")
THIN_BYTES_PER_S = 500_000
HEALTHY_DISKS_S = (0.001, 0.005, 0.02)
_ACKS = {"clients": ("acked writes",) * 3, "has_policy": True, "disks_s": HEALTHY_DISKS_S}
_CLOSE_AND_HEALTHY = {
    "delays_s": (0.0005,),
    "bytes_per_s": math.inf,
    "faults": (),
    "is_degraded": False,
    "has_minority_phase": False,
}

LOADS = {
    # No other write heals a lost wake-up. On short links, even waiting for a heartbeat takes too long.
    "lone": {
        "clients": ("lone client",),
        "zones": ["abc", "abc", "aab", "aabbc"],
        "extra_clients": (),
        "faults": (),
        "faults_s": 30,
        "delays_s": (0.0005, 0.002),
        "bytes_per_s": math.inf,
        "priorities": (1,),
        "has_minority_phase": False,
    },
    "readers": {
        "clients": ("readers",),
        "faults": (*CUTS, "pause", "kill", "slow_disk", "leader_move"),
        "faults_s": 7,
        "fault_interval_s": 3,
        "delays_s": (0.001, 0.005),
        "last_delay_s": [0.02, 0.06],
        "rest_s": 0.05,
    },
    "distances": {
        "clients": ("writers", "revisions", "restricted user"),
        "client_delays_s": (0.0005, 0.0005, 0.02, 0.1),
        "has_users": True,
        "auto_join": False,
    },
    # The judge of transactions must allow an error of six seconds after a fault.
    "deadlines": {
        "clients": ("sagas", "two phases"),
        "extra_clients": (),
        "deadlines_s": (10, 12),
        "faults": ("isolation",),
        "fault_s": (17, 21),
        "faults_s": 23,
        "fault_interval_s": 60,
        "is_degraded": False,
        "has_minority_phase": False,
        "rest_s": 0.8,
    },
    "timeouts": {
        "clients": ("deadlines",),
        "faults": (*CUTS, "slow_disk"),
        "is_degraded": False,  # a machine that is switched off answers nothing
        "heartbeat_ms": 100,  # longer ones may outlast a short deadline (docs/raft/consistency.md)
    },
    "damage": {
        "clients": ("damage", "large values"),
        "extra_clients": (),
        "faults": [(), PROCESSES, CUTS],
        "fault_interval_s": 5,
        "is_degraded": False,
        "state_flush_bytes": 64 << 10,
    },
    # A response that comes before a slow disk's sync shows only if the links are faster than that disk.
    "acks": [_ACKS, _ACKS | _CLOSE_AND_HEALTHY],
    "retries": {"clients": ("writers", "late retries"), "faults": (*PROCESSES, "resets"), "rest_s": 0.3},
    "watches": {
        "clients": ("writers", "watches", "new watches"),
        "client_delays_s": [(), (0.0005,)],
        "rest_s": 0.3,
    },
    "leases": {"clients": ("leases", "expiries", "bursts")},
    "locks": {"clients": ("locks", "long locks", "lock services")},
    "transactions": {"clients": [("sagas",), ("sagas", "messages"), ("two phases", "messages")]},
    "backlog": {
        "clients": ("bulk", "writer", "leader reads"),
        "faults": [(*CUTS, "thin_links"), DISKS],
        "bytes_per_s": THIN_BYTES_PER_S,
        "is_degraded": [False, True],
    },
    "members": {
        "clients": ("acked writes", "writer"),
        "replaces": ["disk", "machine", "machine"],
        "auto_join": [False, True, True],
        "has_target": True,
        "is_degraded": False,
    },
}
