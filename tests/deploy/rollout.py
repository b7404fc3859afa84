"""Rolls out changes and scales the StatefulSet, at the API server of admission.py.

The test reports the states of the pods in place of a kubelet.
"""

import json
import os
import subprocess
from pathlib import Path

from quorumlog_cli.cluster.child import start_child
from tests.deploy.containers import DEPLOY
from tests.support.cluster.cluster import HANG_S, wait_until
from tests.support.servers.process import find

MANIFEST = DEPLOY / "kubernetes.yaml"
SET = "statefulset/quorumlog"


class Kubectl:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {
            "KUBECONFIG": f"{directory}/kubeconfig",
            "KUBECACHEDIR": f"{directory}/cache",
            "PATH": f"{Path(find('kubectl')).parent}:{os.defpath}",
        }

    def attempt(self, *arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = ["kubectl", "--warnings-as-errors", *arguments]
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=HANG_S, env=self.environment
        )

    def __call__(self, *arguments: str | Path, stdin: str = "") -> str:
        done = self.attempt(*arguments, stdin=stdin)
        assert done.returncode == 0, f"{arguments}: {done.stderr}"
        return done.stdout

    def pods(self) -> dict[str, str]:
        """Return the uid of each member's pod."""
        found = json.loads(self("get", "pods", "-l", "app.kubernetes.io/name=quorumlog", "-o", "json"))
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in found["items"]}

    def report(self, pod: str, *, is_ready: bool) -> None:
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
        self(
            "patch", "pod", pod, "--subresource=status", "--type=merge", "-p", json.dumps({"status": status})
        )


async def check_rollout(kubectl: Kubectl) -> None:
    """quorumlog-0 is sick. It must be replaced first, and no other pod while one is not ready."""
    old = kubectl.pods()
    for name in old:
        kubectl.report(name, is_ready=name != "quorumlog-0")
    kubectl("rollout", "restart", SET)
    log = kubectl.directory / "rollout.log"
    script = start_child([str(DEPLOY / "kubernetes-rollout.sh")], log, kubectl.environment)
    for name in ("quorumlog-0", "quorumlog-2", "quorumlog-1"):

        async def waits_for_successor(name: str = name) -> bool:
            is_replaced = kubectl.pods().get(name) not in (None, old[name])
            return is_replaced and log.read_text().endswith(f"but not {name}\n")

        await wait_until(waits_for_successor, f"the script has replaced {name}, and waits", poll_s=0.5)
        del old[name]
        assert old.items() <= kubectl.pods().items(), "a second member was stopped"
        kubectl.report(name, is_ready=True)
    assert script.wait(HANG_S) == 0
    assert kubectl("get", "configmap/quorumlog-founded", "-o", "jsonpath={.data.state}") == "existing"


async def check_scaling(kubectl: Kubectl) -> None:
    kubectl("scale", SET, "--replicas=5")
    for arguments in (("apply", "-f", MANIFEST), ("scale", SET, "--replicas=3")):
        assert "by one at a time" in kubectl.attempt(*arguments).stderr
    for replicas in (4, 0):
        kubectl("scale", SET, f"--replicas={replicas}")
