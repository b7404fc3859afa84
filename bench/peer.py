"""Chooses the etcd that the benchmarks compare quorumlog with."""

import os
import subprocess
import sys

from bench import ROOT
from tests.support.cluster.cluster import ETCD_VARIABLE, ClusterError, etcd_version, program
from tests.support.servers.process import find

NEWEST_ETCD = "etcd-3.7"
"""The name of the binary, and of the tests/install-servers target that builds it."""


def choose_etcd() -> str:
    """Make all clusters start the newest etcd that can be installed, unless the environment names one.
    Return its version. Raises ClusterError and OSError."""
    if not os.environ.get(ETCD_VARIABLE):
        os.environ[ETCD_VARIABLE] = _newest_etcd() or _debians_etcd() or program("etcd")
    try:
        version = etcd_version()
    except subprocess.CalledProcessError, IndexError:
        raise ClusterError(f"{os.environ[ETCD_VARIABLE]} does not report a version of etcd") from None
    print(f"the peer is etcd {version}", file=sys.stderr, flush=True)
    return version


def _newest_etcd() -> str | None:
    if find("go"):
        subprocess.run([ROOT / "tests/install-servers", NEWEST_ETCD], check=False)
    return find(NEWEST_ETCD)


def _debians_etcd() -> str | None:
    done = subprocess.run([ROOT / "bench/workloads/install"], stdout=subprocess.PIPE, text=True, check=False)
    return None if done.returncode else f"{done.stdout.strip()}/etcd"
