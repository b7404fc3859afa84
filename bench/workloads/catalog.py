"""The workloads: which scenario of the generator runs on which keys, and with how many clients."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase


@dataclass(frozen=True, slots=True)
class Keys:
    prefix: str = "/kv/"
    count: int = 1
    value_bytes: int = 256
    is_json: bool = False


@dataclass(frozen=True, slots=True)
class Clients:
    count: int = 64
    connections: int = 3
    is_leader_only: bool = False
    timeouts: str = "60s"


@dataclass(frozen=True, slots=True)
class LoadSpec:
    """The parameters of one run of the load generator."""

    scenario: str
    keys: Keys = Keys()
    clients: Clients = Clients()
    rewrites: int = 0


@dataclass(frozen=True, slots=True)
class Workload:
    load: LoadSpec
    setup: LoadSpec | None = None
    """A preparatory load that runs once per cluster, however many workloads need it."""
    has_tls: bool = False

    @property
    def has_fixed_rate(self) -> bool:
        return self.load.scenario.startswith("beside-")


DEFAULT_CLIENTS = Clients()
LEADER = Clients(256, connections=1, is_leader_only=True)
SPREAD = Clients(1000, connections=100)
SINGLE = Clients(1, connections=1, is_leader_only=True)
PROBE = Clients(1, connections=2, is_leader_only=True)

KEYS_MIN = 1000
"""With fewer, the clients of k8s-update would not each have a key."""


def base_fill(keys: int) -> LoadSpec:
    """Return the load that precedes all others, so that no workload finds an empty store."""
    return LoadSpec("fill", Keys(count=keys))


def catalog(keys: int) -> dict[str, Workload]:
    """Return all workloads in the order in which they run. Reads come first, so that they find the same data
    in both systems."""
    base = base_fill(keys).keys
    pods = Keys("/registry/pods/default/", keys // 10, 2048)
    former_holders = LoadSpec("fill-and-delete", Keys("/used/00000000/", keys // 10, 8))

    def filled(scenario: str, on: Keys, clients: Clients = DEFAULT_CLIENTS) -> Workload:
        return Workload(LoadSpec(scenario, on, clients), setup=LoadSpec("fill", on))

    return {
        "get": filled("get", base, LEADER),
        "get-spread": filled("get", base, SPREAD),
        "get-alone": filled("get", base, SINGLE),
        "get-serializable": filled("get-serializable", base, SPREAD),
        "list-10": filled("list-10", base),
        "list-10-rewritten": Workload(LoadSpec("list-10", Keys("/members/", 10, 64), rewrites=keys // 100)),
        "list-pages": filled("list-pages", pods, Clients(3)),
        "count": filled("count", base, Clients(3)),
        "beside-list": filled("beside-list", pods, PROBE),
        "beside-compaction": filled("beside-compaction", Keys("/old/", keys // 5), PROBE),
        "aged-lock": Workload(LoadSpec("lock", Keys("/used/"), SINGLE), former_holders),
        "aged-neighbour": Workload(LoadSpec("list-10", Keys("/use/", 10), rewrites=1), former_holders),
        "put": filled("put", base, LEADER),
        "put-spread": filled("put", base, SPREAD),
        "put-alone": filled("put", base, SINGLE),
        "put-deadlines": filled("put", base, replace(LEADER, timeouts="4s,5s,10s")),
        "ycsb-a": filled("ycsb-a", base),
        "k8s-update": filled("k8s-update", pods),
        "watch-own-keys": Workload(LoadSpec("watch-own-keys", Keys("/own/", 1000), Clients(64, 100))),
        "watch-one-prefix": Workload(LoadSpec("watch-one-prefix", Keys("/shared/", 1000), Clients(1, 100))),
        "delete": Workload(LoadSpec("delete", Keys("/deleted/", keys // 10))),
        "lock-own": Workload(LoadSpec("lock", Keys("/locks/", 64))),
        "lock-contended": Workload(LoadSpec("lock", Keys("/mutex/"), Clients(8))),
        "lease-put": Workload(LoadSpec("lease-put", Keys("/services/", keys))),
        "lease-keep-alive": Workload(LoadSpec("lease-keep-alive", clients=Clients(64, 64))),
        "lease-grant": Workload(LoadSpec("lease-grant")),
        "tls-ycsb-a": replace(filled("ycsb-a", base, Clients(64, 64)), has_tls=True),
    }


def select(workloads: dict[str, Workload], patterns: Sequence[str]) -> dict[str, Workload]:
    """Return the workloads that match any of the shell patterns. Raises ValueError if one matches none."""
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in workloads):
            raise ValueError(f"no workload matches {pattern!r}; choose from {', '.join(workloads)}")
    return {
        name: workload
        for name, workload in workloads.items()
        if any(fnmatchcase(name, pattern) for pattern in patterns)
    }
