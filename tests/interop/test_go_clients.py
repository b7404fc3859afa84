"""Kubernetes' own storage tests, and the recipes of etcd's Go client, on three members.

The tests are in go/. Each also runs on etcd 3.7, so a test that fails only on quorumlog has found a
difference.
"""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import ETCD_VARIABLE, LocalCluster, run
from tests.support.servers.process import find

pytestmark = pytest.mark.slow

MODULE = Path(__file__).with_name("go")
GO = find("go")
RUN_S_MAX = 800
FOR_WATCH_CACHE = re.compile(r"TestKubernetes/WatchResync/\S+sendInitialEvents=true,_RV=beforeResync")
"""The three cases that Kubernetes itself skips on a store without its watch cache."""


@pytest.fixture(scope="module")
def go():
    """The command `go`, in the module."""
    if GO is None or subprocess.run([GO, "-C", MODULE, "list", "-m"], capture_output=True).returncode:
        pytest.skip("Go 1.27 or later is not installed")
    return [GO, "-C", MODULE]


@pytest.fixture(scope="module")
def go_tests(go, tmp_path_factory):
    """The compiled tests. The first build takes minutes, so other workers wait for it, and use its cache."""
    path = tmp_path_factory.mktemp("go") / "interop.test"
    subprocess.run(["flock", MODULE, *go, "test", "-c", "-vet=off", "-o", path], check=True)
    return str(path)


@pytest.fixture(params=["etcd", "quorumlog"])
def kind(request, monkeypatch):
    if request.param == "etcd":
        monkeypatch.setenv(ETCD_VARIABLE, find("etcd-3.7") or pytest.skip("etcd-3.7 is not installed"))
    return request.param


async def must_pass(go_tests, name, *flags):
    status, out, err = await run(go_tests, f"-test.run=^{name}$", "-test.v", *flags, timeout_s=RUN_S_MAX)
    print(out, err)
    assert not re.findall(r"--- FAIL: (\S+)", out)
    assert not [each for each in re.findall(r"--- SKIP: (\S+)", out) if not FOR_WATCH_CACHE.fullmatch(each)]
    assert status == 0
    assert f"--- PASS: {name} " in out


@pytest.mark.parametrize("range_stream", [False, True], ids=["Range", "RangeStream"])
async def test_kubernetes_storage_tests_pass(go_tests, kind, range_stream, tmp_path):
    with LocalCluster(tmp_path, kind=kind, extra_args=["--watch-progress-notify-interval=1s"]) as cluster:
        cluster.start()
        await cluster.wait_healthy()
        endpoints = ",".join(member.client_url for member in cluster.members)
        await must_pass(
            go_tests, "TestKubernetes", f"-endpoints={endpoints}", f"-range-stream={range_stream}"
        )


@pytest.mark.usefixtures("go_tests")  # downloads the modules
def test_every_storage_test_of_kubernetes_is_run(go):
    listing = subprocess.check_output(
        [*go, "doc", "-short", "k8s.io/apiserver/pkg/storage/testing"], text=True
    )
    exported = set(re.findall(r"func (Run(?!Benchmark)\w+)", listing))
    assert exported == set(re.findall(r"k8s\.(Run\w+)", (MODULE / "kubernetes_test.go").read_text()))


@pytest.mark.parametrize("recipe", ["Mutex", "Election", "STM", "Naming", "Mirror"])
async def test_clientv3_works_with_tls_and_users_while_the_leader_is_killed(go_tests, kind, recipe, tmp_path):
    make_authority(tmp_path)
    for name in ("server", "root", "ada", "guest"):
        make_certificate(tmp_path, name)
    files = {"cert": "server.crt", "key": "server.key", "trusted-ca": "ca.crt"}
    tls = ["--client-cert-auth", *(f"--{flag}-file={tmp_path / name}" for flag, name in files.items())]
    with LocalCluster(tmp_path, kind=kind, extra_args=tls) as cluster:
        urls = [f"https://{endpoint}" for endpoint in cluster.endpoints]
        for index, url in enumerate(urls):
            cluster.start(index, listen_client_urls=url, advertise_client_urls=url)
        pids = ",".join(str(member.pid) for member in cluster.members)
        flags = f"-endpoints={','.join(urls)}", f"-pids={pids}", f"-certificates={tmp_path}"
        await must_pass(go_tests, f"Test{recipe}", *flags, f"-etcd={kind == 'etcd'}")
        assert len(cluster.running()) == 2
