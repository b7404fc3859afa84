"""Applies the manifests to a real API server, whose controllers then create their pods and claims.

The namespace enforces the Pod Security Standard `restricted`, and any warning or unknown field is an error.
There is no kubelet, so no pod runs. The network namespace has only loopback.

    python -m tests.deploy.admission DIRECTORY
"""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.deploy.containers import DEPLOY
from tests.deploy.kubernetes import NAMESPACE, make_secrets
from tests.deploy.rollout import Kubectl, check_rollout, check_scaling
from tests.support.cluster import netns
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.servers.kubernetes import Api, api_server
from tests.support.servers.process import find

CORE = f"/api/v1/namespaces/{NAMESPACE}"
MEMBERS = ["quorumlog-0", "quorumlog-1", "quorumlog-2"]


def apply_all(directory: Path) -> None:
    kubectl = Kubectl(directory)
    levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
    kubectl("create", "namespace", NAMESPACE)
    kubectl("config", "set-context", "--current", "--namespace", NAMESPACE)
    kubectl("label", "namespace", NAMESPACE, *levels)
    kubectl("create", "serviceaccount", "default")
    kubectl("apply", "--validate=strict", "-f", "-", stdin=make_secrets(directory, "app"))
    kubectl("apply", "--validate=strict", *(f"--filename={each}" for each in DEPLOY.glob("kubernetes*.yaml")))


async def listed(api: Api, path: str) -> dict[str, Any]:
    return {item["metadata"]["name"]: item for item in (await api.call("GET", path))["items"]}


async def check(api: Api) -> None:
    async def all_pods() -> dict[str, Any] | None:
        pods = await listed(api, f"{CORE}/pods")
        return pods if len(pods) == len(MEMBERS) + 2 else None

    async def budget_counts_members() -> bool:
        (budget,) = (await listed(api, "/apis/policy/v1/poddisruptionbudgets")).values()
        return (budget["status"]["expectedPods"], budget["status"]["desiredHealthy"]) == (3, 2)

    pods = await wait_until(
        all_pods, "the pods of the members, the archiver and the recovery exist", poll_s=0.5
    )
    await wait_until(budget_counts_members, "the disruption budget keeps two of three", poll_s=0.5)
    claims = await listed(api, f"{CORE}/persistentvolumeclaims")
    assert [*claims] == [*(f"data-{name}" for name in MEMBERS), "quorumlog-archive"]
    assert claims["data-quorumlog-0"]["spec"] == claims["data-quorumlog-1"]["spec"]
    ports = {
        port["name"]: port["containerPort"] for port in pods[MEMBERS[0]]["spec"]["containers"][0]["ports"]
    }
    for service in (await listed(api, f"{CORE}/services")).values():
        selector = ",".join(map("=".join, service["spec"]["selector"].items()))
        assert [*await listed(api, f"{CORE}/pods?labelSelector={selector}")] == MEMBERS
        assert all(ports[port["targetPort"]] == port["port"] for port in service["spec"]["ports"])


async def main(directory: Path) -> None:
    with LocalCluster(directory / "store", size=1) as store:
        await started(store)
        async with api_server(find("kube-apiserver"), store, directory) as api:
            apply_all(directory)
            command = [find("kube-controller-manager"), f"--kubeconfig={directory}/kubeconfig"]
            command += [
                "--controllers=statefulset,deployment,replicaset,disruption",
                "--secure-port=0",
                "--leader-elect=false",
            ]
            controllers = store.spawn(command, directory / "controllers.log")
            try:
                await check(api)
                await check_rollout(Kubectl(directory))
                await check_scaling(Kubectl(directory))
            finally:
                controllers.kill()
                controllers.wait()


if __name__ == "__main__":
    netns.enter()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    asyncio.run(main(Path(sys.argv[1])))
