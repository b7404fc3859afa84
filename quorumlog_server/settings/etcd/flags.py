"""How quorumlog handles each flag of etcd 3.5 to 3.7. A flag that restricts access is never ignored."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from quorumlog_server.files.etcd_data import HOW_TO_MIGRATE


class Implemented(NamedTuple):
    """A flag with an equivalent quorumlog setting."""

    alias_of: str = ""
    """The setting's name, if it differs."""


class NoEffect(NamedTuple):
    """A flag that is accepted and logged, but ignored."""

    reason: str
    is_switch: bool = False


class Refused(NamedTuple):
    """A flag that prevents startup unless its value is empty or `harmless`."""

    alternative: str
    harmless: tuple[str, ...] = ()
    is_switch: bool = False


type Treatment = Implemented | NoEffect | Refused

_SAME: Final = Implemented()
_LOG: Final = NoEffect("--log-bytes-max limits the Raft log, and snapshots are made on demand")
_BBOLT: Final = NoEffect("the state is in LevelDB")
_BBOLT_SWITCH: Final = _BBOLT._replace(is_switch=True)
_TIMING: Final = NoEffect("this timing is fixed")
_SOCKET: Final = NoEffect("socket options are fixed", is_switch=True)
_STDERR: Final = NoEffect("logs are always written to standard error as text")
_V2: Final = NoEffect("there is no v2 API, and its clients will fail")
_UNUSED: Final = NoEffect("it belongs to a feature that quorumlog does not have")
_UNUSED_SWITCH: Final = _UNUSED._replace(is_switch=True)
_HASHES: Final = NoEffect("members compare their states every --corrupt-check-time")
_LEASES: Final = NoEffect("the remaining time of leases is always replicated", is_switch=True)
_LOOPBACK_CLIENT: Final = NoEffect("the JSON gateway needs no certificate of its own")
_DISCOVERY: Final = Refused("there is no discovery; list the members in --initial-cluster")
_ONE_CERTIFICATE: Final = Refused(
    "a member presents --peer-cert-file in both directions; make it valid for servers and for clients"
)


def _only_false(alternative: str) -> Refused:
    return Refused(alternative, ("false",), is_switch=True)


def _only_true(alternative: str) -> Refused:
    return Refused(alternative, ("true",), is_switch=True)


def _with_experimental_alias(name: str, treatment: Treatment) -> dict[str, Treatment]:
    """Return both names of a flag that was experimental in 3.5."""
    return {name: treatment, f"experimental-{name}": Implemented(name) if treatment is _SAME else treatment}


FLAGS: Final[Mapping[str, Treatment]] = {
    # Member
    "name": _SAME,
    "data-dir": _SAME,
    "wal-dir": Refused(
        f"the Raft log is in the `log` subdirectory of --data-dir, where you can mount a disk. If etcd has "
        f"data, {HOW_TO_MIGRATE}"
    ),
    "snapshot-count": _LOG,
    "max-snapshots": _LOG,
    "max-wals": _LOG,
    **_with_experimental_alias("snapshot-catchup-entries", _LOG),
    "heartbeat-interval": _SAME,
    "election-timeout": _SAME,
    "initial-election-tick-advance": _TIMING._replace(is_switch=True),
    "listen-peer-urls": _SAME,
    "listen-client-urls": _SAME,
    "listen-client-http-urls": Refused(
        "--listen-client-urls always serve both gRPC and HTTP; use --listen-metrics-urls for monitoring"
    ),
    "quota-backend-bytes": _SAME,
    "backend-bbolt-freelist-type": _BBOLT,
    "backend-batch-interval": _BBOLT,
    "backend-batch-limit": _BBOLT,
    "max-txn-ops": _SAME,
    "max-request-bytes": _SAME,
    "max-concurrent-streams": _SAME,
    "enable-grpc-gateway": _only_true(
        "the JSON gateway cannot be disabled; it has the same access rules as gRPC"
    ),
    "grpc-keepalive-min-time": NoEffect("clients may ping as often as they like"),
    "grpc-keepalive-interval": _SAME,
    "grpc-keepalive-timeout": _SAME,
    "socket-reuse-port": _SOCKET,
    "socket-reuse-address": _SOCKET,
    "raft-read-timeout": _TIMING,
    "raft-write-timeout": _TIMING,
    "feature-gates": NoEffect("there are no feature gates"),
    # Clustering
    "initial-advertise-peer-urls": _SAME,
    "initial-cluster": _SAME,
    "initial-cluster-state": _SAME,
    "initial-cluster-token": _SAME,
    "advertise-client-urls": _SAME,
    "discovery": _DISCOVERY,
    "discovery-srv": _DISCOVERY,
    "discovery-token": _DISCOVERY,
    "discovery-endpoints": _DISCOVERY,
    "discovery-fallback": _UNUSED,
    "discovery-proxy": _UNUSED,
    "discovery-srv-name": _UNUSED,
    "discovery-dial-timeout": _UNUSED,
    "discovery-request-timeout": _UNUSED,
    "discovery-keepalive-time": _UNUSED,
    "discovery-keepalive-timeout": _UNUSED,
    "discovery-insecure-transport": _UNUSED_SWITCH,
    "discovery-insecure-skip-tls-verify": _UNUSED_SWITCH,
    "discovery-cert": _UNUSED,
    "discovery-key": _UNUSED,
    "discovery-cacert": _UNUSED,
    "discovery-user": _UNUSED,
    "discovery-password": _UNUSED,
    "strict-reconfig-check": _SAME,
    "pre-vote": NoEffect("elections always begin with a pre-vote", is_switch=True),
    "auto-compaction-retention": _SAME,
    "auto-compaction-mode": _SAME,
    **_with_experimental_alias("max-learners", _SAME),
    # Security
    "cert-file": _SAME,
    "key-file": _SAME,
    "client-cert-auth": _SAME,
    "client-cert-file": _LOOPBACK_CLIENT,
    "client-key-file": _LOOPBACK_CLIENT,
    "client-crl-file": _SAME,
    "client-cert-allowed-hostname": _SAME,
    "trusted-ca-file": _SAME,
    "auto-tls": _only_false("no certificates are generated; set --cert-file and --key-file"),
    "peer-cert-file": _SAME,
    "peer-key-file": _SAME,
    "peer-client-cert-auth": _SAME,
    "peer-trusted-ca-file": _SAME,
    "peer-cert-allowed-cn": _SAME,
    "peer-cert-allowed-hostname": _SAME,
    "peer-auto-tls": _only_false(
        "no certificates are generated; set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
    ),
    "peer-client-cert-file": _ONE_CERTIFICATE,
    "peer-client-key-file": _ONE_CERTIFICATE,
    "self-signed-cert-validity": _UNUSED,
    "peer-crl-file": _SAME,
    **_with_experimental_alias(
        "peer-skip-client-san-verification",
        _only_true(
            "a peer's certificate is never compared with the address that it connects from; use "
            "--peer-cert-allowed-hostname"
        ),
    ),
    "cipher-suites": _SAME,
    "tls-min-version": _SAME,
    "tls-max-version": _SAME,
    "cors": Refused("no CORS headers are sent to any origin; a reverse proxy can add them", ("*",)),
    "host-whitelist": Refused(
        "the Host header is not checked; use https with --trusted-ca-file, or a reverse proxy", ("*",)
    ),
    # Authentication
    "auth-token": Refused(
        "tokens are always signed with the cluster's own key and are valid on all members; --auth-token-ttl "
        "sets their lifetime",
        ("simple",),
    ),
    "bcrypt-cost": Refused(
        "new passwords are always hashed with a cost of 10", tuple(str(cost) for cost in range(4, 11))
    ),
    "auth-token-ttl": _SAME,
    # Monitoring, logging and tracing
    "enable-pprof": _UNUSED_SWITCH,
    "metrics": NoEffect("there is one set of metrics"),
    "listen-metrics-urls": _SAME,
    "log-level": _SAME,
    "logger": _STDERR,
    "log-format": _STDERR,
    "log-outputs": _STDERR,
    "enable-log-rotation": _STDERR._replace(is_switch=True),
    "log-rotation-config-json": _STDERR,
    **_with_experimental_alias("warning-apply-duration", _TIMING),
    **_with_experimental_alias("warning-unary-request-duration", _TIMING),
    **_with_experimental_alias("enable-distributed-tracing", _UNUSED_SWITCH),
    **_with_experimental_alias("distributed-tracing-address", _UNUSED),
    **_with_experimental_alias("distributed-tracing-service-name", _UNUSED),
    **_with_experimental_alias("distributed-tracing-instance-id", _UNUSED),
    **_with_experimental_alias("distributed-tracing-sampling-rate", _UNUSED),
    # The v2 API, which kubespray enables although Kubernetes does not use it
    "enable-v2": _V2._replace(is_switch=True),
    "experimental-enable-v2v3": _V2,
    "v2-deprecation": _UNUSED,
    "proxy": Refused("a member cannot be a proxy; run `etcd grpc-proxy` in front of it", ("off", "false")),
    "proxy-failure-wait": _UNUSED,
    "proxy-refresh-interval": _UNUSED,
    "proxy-dial-timeout": _UNUSED,
    "proxy-write-timeout": _UNUSED,
    "proxy-read-timeout": _UNUSED,
    # Experimental in 3.5
    **_with_experimental_alias("watch-progress-notify-interval", _SAME),
    **_with_experimental_alias("corrupt-check-time", _SAME),
    **_with_experimental_alias("compact-hash-check-time", _HASHES),
    "experimental-initial-corrupt-check": _HASHES._replace(is_switch=True),
    "experimental-compact-hash-check-enabled": _HASHES._replace(is_switch=True),
    "experimental-enable-lease-checkpoint": _LEASES,
    "experimental-enable-lease-checkpoint-persist": _LEASES,
    **_with_experimental_alias("compaction-batch-limit", _BBOLT),
    **_with_experimental_alias("compaction-sleep-interval", _BBOLT),
    **_with_experimental_alias("downgrade-check-time", _UNUSED),
    **_with_experimental_alias("memory-mlock", _BBOLT_SWITCH),
    **_with_experimental_alias("bootstrap-defrag-threshold-megabytes", _BBOLT),
    "experimental-txn-mode-write-with-shared-buffer": _BBOLT_SWITCH,
    "experimental-stop-grpc-service-on-defrag": _BBOLT_SWITCH,
    # Unsafe
    "force-new-cluster": _only_false("run `quorumlog force-new-cluster` once, on the stopped member"),
    "unsafe-no-fsync": NoEffect("writes are always synced", is_switch=True),
}
"""The treatments by flag name, without the leading dashes."""


def variable_name(flag: str) -> str:
    return "ETCD_" + flag.upper().replace("-", "_")
