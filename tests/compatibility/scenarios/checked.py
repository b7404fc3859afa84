"""A member whose log has authenticated writes as CHECKED commands, before and after a change of a role."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.compatibility.nodes import Nodes
from tests.support.users import APP, ROOT, etcdctl, require_login


async def create(directory: Path) -> Any:
    with Nodes(directory) as nodes:
        await nodes.serve()
        await nodes.wait_for_features()
        require_login(nodes.endpoints[0], prefix="app/")
        await nodes.ctl("--user", APP, "put", "app/colour", "blue")
        etcdctl(nodes.endpoints[0], "role", "grant-permission", "app", "write", "other")
        await nodes.ctl("--user", APP, "put", "other", "red")
        answer = await keys(nodes)
        await nodes.shut_down()
    return answer


async def keys(nodes: Nodes) -> Any:
    return (await nodes.ctl_json("--user", ROOT, "get", "", "--prefix"))["kvs"]
