"""A member with authentication turned on, two users and their roles."""

from __future__ import annotations

from pathlib import Path

from tests.compatibility.nodes import Nodes
from tests.support.users import require_login


async def create(directory: Path) -> None:
    with Nodes(directory) as nodes:
        await nodes.serve()
        await nodes.ctl("put", "app/colour", "blue")
        require_login(nodes.endpoints[0], prefix="app/")
        await nodes.shut_down()
