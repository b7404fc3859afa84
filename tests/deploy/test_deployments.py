"""Each test is a program of its own, since it needs its own namespaces."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.cluster import netns
from tests.support.servers.process import DIE_WITH_PARENT, find

pytestmark = pytest.mark.slow


def run(directory: Path, module: str, *arguments: str) -> None:
    if lacking := netns.missing():
        pytest.skip(lacking)
    command = [*DIE_WITH_PARENT, sys.executable, "-m", f"tests.deploy.{module}", *arguments, directory]
    if subprocess.run(command, cwd=ROOT, timeout=800).returncode != 0:
        logs = (f"{log.name}:\n{log.read_text()[-2000:]}" for log in sorted(directory.glob("*.log")))
        pytest.fail("\n".join(logs), pytrace=False)


@pytest.mark.skipif(
    not all(map(find, ("kube-apiserver", "kube-controller-manager", "kubectl"))),
    reason="needs tests/install-servers",
)
def test_kubernetes_accepts_the_manifests(tmp_path: Path) -> None:
    run(tmp_path, "admission")


@pytest.mark.skipif(not find("kube-scheduler"), reason="needs tests/install-servers")
def test_the_archiver_never_keeps_a_member_from_being_scheduled(tmp_path: Path) -> None:
    run(tmp_path, "scheduling")


def test_no_write_is_lost_while_pods_lose_volumes_scale_and_move(tmp_path: Path) -> None:
    run(tmp_path, "scenarios", "lifecycle")


def test_pods_recover_from_one_volume_and_from_the_archive(tmp_path: Path) -> None:
    run(tmp_path, "scenarios", "recovery")


def test_compose_survives_a_lost_volume_and_authentication(tmp_path: Path) -> None:
    run(tmp_path, "scenarios", "compose")


def test_the_manuals_docker_run_serves_the_host_and_keeps_its_data(tmp_path: Path) -> None:
    run(tmp_path, "scenarios", "single")


def test_the_guide_makes_a_secure_cluster_in_ten_commands_and_keeps_it(tmp_path: Path) -> None:
    run(tmp_path, "guide")


def test_the_guide_restores_lost_hosts_in_five_commands_and_only_once(tmp_path: Path) -> None:
    run(tmp_path, "disaster")
