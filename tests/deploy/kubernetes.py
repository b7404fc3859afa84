"""A stand-in for Kubernetes, which takes command lines, variables, mounts, names and probes from deploy/.

It differs in two ways. It restarts no container: one that exits fails the test. And a service has no virtual
address: its name resolves to those of the pods that were ready at the last probe.
"""

import asyncio
import base64
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import aiohttp
import yaml

from tests.deploy.containers import DEPLOY, Container, Engine
from tests.support.cluster.cluster import wait_until

NAMESPACE = "shop"
ZONE_LABEL = "topology.kubernetes.io/zone"


def objects(kind: str) -> list[Any]:
    files = sorted(DEPLOY.glob("kubernetes*.yaml"))
    return [each for file in files for each in yaml.safe_load_all(file.read_text()) if each["kind"] == kind]


def make_secrets(directory: Path, *users: str) -> str:
    command = ["bash", DEPLOY / "kubernetes-secrets.sh", NAMESPACE, *users]
    return subprocess.run(command, cwd=directory, check=True, stdout=subprocess.PIPE, text=True).stdout


def expanded(text: str, variables: Mapping[str, str]) -> str:
    """Replace $(NAME) and $$ as the kubelet does."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)",
        lambda found: "$" if found[0] == "$$" else variables.get(found[1], found[0]),
        text,
    )


class Kubernetes:
    def __init__(self, engine: Engine, zones: str = "") -> None:
        """`zones` has a letter for each pod. Without it, pods have no zone, as before Kubernetes 1.35."""
        self.engine = engine
        self.pods: dict[int, Container] = {}
        self.config_maps: dict[str, dict[str, str]] = {}
        self._zones = zones
        self._ready: set[Container] = set()
        self._services = objects("Service")
        (stateful_set,) = objects("StatefulSet")
        self._name, self._spec = stateful_set["metadata"]["name"], stateful_set["spec"]
        (self._member,) = self._spec["template"]["spec"]["containers"]
        (self._claim,) = (each["metadata"]["name"] for each in self._spec["volumeClaimTemplates"])
        self.replicas = self._spec["replicas"]
        self.apply_secrets()

    def apply_secrets(self) -> None:
        for secret in yaml.safe_load_all(make_secrets(self.engine.directory, "app")):
            directory = self.engine.volume(secret["metadata"]["name"])
            for name, value in secret["data"].items():
                (directory / "next").touch(0o600)
                (directory / "next").write_bytes(base64.b64decode(value))
                (directory / "next").rename(directory / name)

    def host(self, ordinal: int) -> str:
        return f"{self._name}-{ordinal}.{self._spec['serviceName']}.{NAMESPACE}.svc"

    def container(self, name: str, pod: Any, zone: str = "") -> Container:
        """Return the container of a pod's spec, not started yet."""
        (spec,) = pod["containers"]
        fields = {
            "metadata.name": name,
            "metadata.namespace": NAMESPACE,
            f"metadata.labels['{ZONE_LABEL}']": zone,
        }
        variables: dict[str, str] = {}
        for variable in spec["env"]:
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    value = fields[path]
                case {"secretKeyRef": {"name": secret, "key": key}}:
                    value = (self.engine.volume(secret) / key).read_text()
                case {"configMapKeyRef": {"name": config_map, "key": key, "optional": True}}:
                    if config_map not in self.config_maps:
                        continue
                    value = self.config_maps[config_map][key]
                case _:
                    value = expanded(variable["value"], variables)
            variables[variable["name"]] = value
        volumes = {self._claim: f"{self._claim}-{name}"}
        for volume in pod["volumes"]:
            match volume:
                case {"secret": {"secretName": source}} | {"persistentVolumeClaim": {"claimName": source}}:
                    volumes[volume["name"]] = source
                case {"emptyDir": _}:
                    volumes[volume["name"]] = f"{volume['name']}-{name}"
        mounts = {
            each["mountPath"]: self.engine.volume(volumes[each["name"]]) for each in spec["volumeMounts"]
        }
        command = [expanded(word, variables) for word in spec["command"] + spec.get("args", [])]
        return Container(self.engine, name, command, variables, mounts)

    def start(self, *ordinals: int) -> None:
        for ordinal in ordinals:
            zone = self._zones and self._zones[ordinal]
            self.pods[ordinal] = self.container(
                f"{self._name}-{ordinal}", self._spec["template"]["spec"], zone
            )
            self.pods[ordinal].start()
        self._publish()

    async def scale(self, replicas: int) -> None:
        """Stop the pods beyond this number, start those that are missing, and wait until all are ready."""
        await asyncio.gather(*(self.pods.pop(each).stop() for each in list(self.pods) if each >= replicas))
        self.start(*(each for each in range(replicas) if each not in self.pods))

        async def are_ready() -> bool:
            self._ready = {pod for pod in self.pods.values() if await self.probe(pod, "readinessProbe")}
            self._publish()
            return len(self._ready) == replicas

        await wait_until(are_ready, f"{replicas} pods are ready", poll_s=0.2)

    def crash(self, *ordinals: int) -> None:
        for ordinal in ordinals:
            self.pods.pop(ordinal).kill()
        self._publish()

    def delete_claims(self, *ordinals: int) -> None:
        for ordinal in ordinals:
            shutil.rmtree(self.engine.directory / f"{self._claim}-{self._name}-{ordinal}")

    async def probe(self, pod: Container, kind: str) -> bool:
        pod.assert_running()
        get, timeout_s = self._member[kind]["httpGet"], self._member[kind]["timeoutSeconds"]
        (port,) = (each["containerPort"] for each in self._member["ports"] if each["name"] == get["port"])
        url = f"http://{pod.address}:{port}{get['path']}"
        try:
            async with asyncio.timeout(timeout_s), aiohttp.request("GET", url) as response:
                return response.ok
        except aiohttp.ClientError, TimeoutError:
            return False

    def _publish(self) -> None:
        names = []
        for service in self._services:
            name, spec = service["metadata"]["name"], service["spec"]
            for ordinal, pod in self.pods.items():
                if pod in self._ready or spec.get("publishNotReadyAddresses"):
                    names.append((pod.address, f"{name}.{NAMESPACE}.svc"))
                    if name == self._spec["serviceName"] and spec.get("clusterIP") == "None":
                        names.append((pod.address, self.host(ordinal)))
        self.engine.publish(names)
