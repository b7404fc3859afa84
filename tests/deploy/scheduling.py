"""Places the pods with Kubernetes' real scheduler, on nodes that exist only as objects.

Each node has room for exactly one member.

    python -m tests.deploy.scheduling DIRECTORY
"""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.deploy.containers import DEPLOY
from tests.deploy.kubernetes import objects
from tests.deploy.rollout import Kubectl
from tests.support.cluster import netns
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.servers.kubernetes import api_server
from tests.support.servers.process import find

MEMBERS = ["quorumlog-0", "quorumlog-1", "quorumlog-2"]
ARCHIVER = "archiver"
RECOVERY = "quorumlog-recovery"


def create(kubectl: Kubectl, kind: str, name: str, **fields: object) -> None:
    metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
    body = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
    kubectl("create", "-f", "-", stdin=json.dumps(body))


def add_node(kubectl: Kubectl, name: str) -> None:
    (members,) = objects("StatefulSet")
    size = members["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"] | {"pods": "100"}
    create(kubectl, "Node", name, status={"capacity": size, "allocatable": size})
    kubectl("taint", "node", name, "node.kubernetes.io/not-ready-")


async def placed(kubectl: Kubectl, *names: str) -> dict[str, str]:
    """Wait until exactly these pods have nodes, and return those."""

    async def nodes() -> dict[str, str] | None:
        found = {}
        for pod in json.loads(kubectl("get", "pods", "-o", "json"))["items"]:
            name = pod["metadata"]["name"]
            if "deletionTimestamp" in pod["metadata"]:
                remove(kubectl, name)  # as its kubelet would
            elif node := pod["spec"].get("nodeName"):
                found[ARCHIVER if name.startswith("quorumlog-archive") else name] = node
        return found if found.keys() == {*names} else None

    return await wait_until(nodes, f"{names} have nodes", poll_s=0.5)


def remove(kubectl: Kubectl, *selection: str) -> None:
    kubectl.attempt("delete", "pod", *selection, "--force", "--grace-period=0")


async def check(kubectl: Kubectl) -> None:
    kubectl("create", "serviceaccount", "default")
    for number in range(4):
        volume = {"capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"]}
        create(
            kubectl, "PersistentVolume", f"volume-{number}", spec=volume | {"hostPath": {"path": "/unused"}}
        )
    for number in range(3):
        add_node(kubectl, f"node-{number}")

    kubectl("apply", "-f", DEPLOY / "kubernetes-backup.yaml")  # the archiver has the first choice
    await placed(kubectl, ARCHIVER)
    kubectl("apply", "-f", DEPLOY / "kubernetes.yaml")
    await placed(kubectl, ARCHIVER, *MEMBERS)
    for name in MEMBERS:
        remove(kubectl, name)
        await placed(kubectl, ARCHIVER, *MEMBERS)

    add_node(kubectl, "spare")
    remove(kubectl, "--selector=app.kubernetes.io/name=quorumlog-archive")
    assert (await placed(kubectl, ARCHIVER, *MEMBERS))[ARCHIVER] == "spare"

    kubectl("scale", "statefulset/quorumlog", "--replicas=0")
    await placed(kubectl, ARCHIVER)
    kubectl("cordon", "node-0", "node-1", "node-2")
    kubectl("apply", "-f", DEPLOY / "kubernetes-recovery.yaml")
    await placed(kubectl, ARCHIVER, RECOVERY)


async def main(directory: Path) -> None:
    with LocalCluster(directory / "store", size=1) as store:
        await started(store)
        async with api_server(find("kube-apiserver"), store, directory):
            common = [f"--kubeconfig={directory}/kubeconfig", "--secure-port=0", "--leader-elect=false"]
            controllers = "--controllers=statefulset,deployment,replicaset,persistentvolume-binder"
            with ExitStack() as stack:
                for program, *flags in (["kube-controller-manager", controllers], ["kube-scheduler"]):
                    process = store.spawn([find(program), *common, *flags], directory / f"{program}.log")
                    stack.callback(process.wait)
                    stack.callback(process.kill)
                await check(Kubectl(directory))


if __name__ == "__main__":
    netns.enter()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    asyncio.run(main(Path(sys.argv[1])))
