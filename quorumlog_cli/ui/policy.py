"""Changes the ack policy for a scenario, and restores it afterwards."""

from __future__ import annotations

from itertools import chain
from typing import Final, TypeAlias

from kvstore.client import AckSettings, Client, ClientError
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.console.exits import complain
from quorumlog_cli.ui import commands
from quorumlog_cli.ui.language import Text
from quorumlog_cli.ui.states import Json

WAIT_TIMEOUT_MS: Final = 1000
"""Long enough for a slowed node, and short enough to watch it end."""
RECOVER_HOLD_MS: Final = 5000
READ_TIMEOUT_S: Final = 15.0
"""Long enough for an election."""

Flags: TypeAlias = dict[str, list[str]]
"""The flags of `ack set`, by the name of their setting."""


class TemporaryPolicy:
    """The methods raise ClusterError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._original: Flags = {}
        self._changes: list[Flags] = []
        """Even a command that has failed may have made its change."""

    async def turn_off(self) -> bool:
        """Return whether the policy was on."""
        if is_on := (await self._read()).is_on:
            await self.require(0)
        return is_on

    async def require(self, replicas: int) -> Json:
        """Wait for so many replicas, and degrade without them. Return the result of the command."""
        if not self._original:
            self._original = _flags(await self._read())
            line = commands.command_line(self._cluster, _command(self._original))
            complain(
                self._cluster.name,
                f"a scenario changes the ack policy until it ends. If it cannot restore it, run: {line}",
            )
        wanted = _flags(
            AckSettings(
                replicas,
                on_timeout="degrade",
                wait_timeout_ms=WAIT_TIMEOUT_MS,
                recover_hold_ms=RECOVER_HOLD_MS,
            )
        )
        if wanted not in self._changes:
            self._changes.append(wanted)
        return await commands.run_checked(self._cluster, _command(wanted))

    async def restore(self) -> None:
        """A setting that the user has changed meanwhile stays. After a failure, this can be called again."""
        if not self._original:
            return
        now = _flags(await self._read())
        undo = {
            name: flags
            for name, flags in self._original.items()
            if now[name] != flags and any(now[name] == change[name] for change in self._changes)
        }
        if undo:
            await commands.run_checked(self._cluster, _command(undo))
        self._original, self._changes = {}, []

    async def _read(self) -> AckSettings:
        login = self._cluster.login
        node = next((node for node in self._cluster.nodes if node.state == "running"), None)
        if node is None:
            raise ClusterError(
                Text("the ack policy cannot be read: no node is running", "无法读取确认策略：没有节点在运行")
            )
        try:
            async with Client(node.client_url, user=login.user, password=login.password) as client:
                # After a linearizable read, the node knows every committed change.
                await client.range("any", count_only=True, timeout_s=READ_TIMEOUT_S)
                return (await client.ack_status(client.endpoints[0])).settings
        except ClientError as error:
            text = Text(f"the ack policy cannot be read: {error}", f"无法读取确认策略：{error}")
            raise ClusterError(text) from None


def _flags(settings: AckSettings) -> Flags:
    """Return the settings that scenarios change."""
    return {
        "replicas": [f"--replicas={settings.replicas}"],
        "rules": [f"--require={rule}" for rule in settings.rules or ()] or ["--no-require"],
        "on_timeout": [f"--on-timeout={settings.on_timeout}"],
        "wait_timeout": [f"--wait-timeout={settings.wait_timeout_ms}ms"],
        "recover_hold": [f"--recover-hold={settings.recover_hold_ms}ms"],
    }


def _command(flags: Flags) -> list[str]:
    return ["ctl", "ack", "set", *chain.from_iterable(flags.values())]
