"""The lowest version that pyproject.toml allows of each dependency works. This needs a package index."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
"""tests/library/test_package.py checks that the library has the same bounds."""
EXTRAS = PROJECT["optional-dependencies"]
DECLARED = [Requirement(text) for text in PROJECT["dependencies"] + EXTRAS["kafka"] + EXTRAS["rabbitmq"]]
REQUIREMENTS = [each for each in DECLARED if "darwin" not in str(each.marker)]
"""test_other_systems.py checks the upper bounds for Intel Macs."""

TESTS = {
    "aio-pika": "tests/library/outbox/databases/test_rabbitmq.py::test_the_trace_context_is_in_the_headers",
    "aiohappyeyeballs": "tests/coordinator/participants/test_connections.py",
    "aiohttp": "tests/server/test_notices.py",
    "bcrypt": "tests/kvstore/auth/test_parts.py",
    "confluent-kafka": "tests/library/outbox/test_kafka.py",
    "cronsim": "tests/coordinator/test_cron.py",
    "cryptography": "tests/cli/test_configure.py",
    "grpcio": "tests/ngrpc/test_relay.py",
    "h11": "tests/library/test_http.py",
    "hpack": "tests/cli/test_cluster_connections.py",
    "httptools": "tests/ngrpc/test_http_server.py",
    "orjson": "tests/coordinator/api/test_bodies.py",
    "plyvel": "tests/kvstore/snapshots/test_switch_crashes.py",
    "prometheus-client": "tests/server/monitoring/test_member.py",
    "protobuf": "tests/kvstore/server/test_http.py",
    "psutil": "tests/cli/test_cluster_commands.py",
    "pydantic": "tests/library/test_values.py",
    "pyyaml": "tests/server/test_etcd_settings.py",
    "shtab": "tests/cli/test_completion.py",
    "uvloop": "tests/process/test_without_extensions.py",
    "zlib-ng": "tests/kvstore/snapshots/test_records.py",
}
"""Tests that make much use of each dependency."""

# plyvel-next is only for newer Pythons. Its lowest version is the one in constraints.txt.
NEEDED = [each for each in REQUIREMENTS if each.name != "plyvel-next"]


def lower_bounds(requirement: Requirement) -> list[str]:
    return [bound.version for bound in requirement.specifier if bound.operator == ">="]


def test_each_dependency_has_a_lower_bound_and_tests() -> None:
    assert {each.name for each in NEEDED} == TESTS.keys()
    assert all(len(lower_bounds(each)) == 1 for each in REQUIREMENTS)
    assert {each.name for each in REQUIREMENTS if len(each.specifier) > 1} == {"aio-pika"}
    assert all((ROOT / test.partition("::")[0]).exists() for test in TESTS.values())


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="the lowest versions have no wheels for this Python")
def test_the_lowest_versions_work(tmp_path: Path) -> None:
    lowest = [f"{each.name}=={version}" for each in NEEDED for version in lower_bounds(each)]
    install = ["pip", "install", "--quiet", "--only-binary=:all:", f"--target={tmp_path / 'lowest'}", *lowest]
    subprocess.run([sys.executable, "-m", *install], check=True)
    # They come before the packages of this environment, which still provides the tools for tests.
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "lowest")}
    tests = ["pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tests'}", *TESTS.values()]
    subprocess.run([sys.executable, "-m", *tests], cwd=ROOT, env=environment, check=True)
