"""Cuts links between members in the kernel, in both directions or one, and adds packet loss and limited
rates.

netns.py gives each node its own network, and pulls whole cables, which needs no nftables. This module is
more precise: nftables in the network of each node drops packets from some others, or a part of all packets,
and a token bucket (tbf) limits the rate. Packets are dropped silently, without a reset or a refusal. A
cut in one direction drops the *packets* of one side, including its acknowledgements. So TCP soon stops
the other direction too, as with a real cable that works in one direction only.

The rules of a network are replaced in one transaction, and apply to the next packet. The kernels for
which this was written have no netem, so a proxy delays messages (peer_proxy.py).

This module needs the same tools as netns.py, and also nft (nftables) and tc (iproute2).
"""

import functools
import shutil
import subprocess
from collections.abc import Collection, Iterable

from tests.support.cluster import netns
from tests.support.cluster.cuts import Link
from tests.support.cluster.netns import COMMAND_TIMEOUT_S, NamespaceError, Namespaces

LOSS_PARTS = 10_000
BURST_BYTES = 16_000
QUEUE_MS = 200
"""How long a packet may wait in the queue before it is dropped."""
_TOOLS = ("nft", "tc")


@functools.cache
def missing() -> str:
    """Return what this machine lacks, or an empty string."""
    lacking = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if lacking:
        return f"not installed: {', '.join(lacking)}"
    if lacks := netns.missing():
        return lacks
    tried = subprocess.run(
        netns.inside(["nft", "-f", "-"]), input=rules(["10.0.0.1"], 1.0), capture_output=True, text=True
    )
    return "" if tried.returncode == 0 else f"packets cannot be dropped: {tried.stderr.strip()}"


class Wires:
    """The links between the nodes. Make their networks first. Each call returns after the change has
    taken effect."""

    def __init__(self, networks: Namespaces, nodes: Iterable[int]) -> None:
        self._networks = networks
        self._nodes = list(nodes)
        self._deaf: dict[int, frozenset[int]] = {node: frozenset() for node in self._nodes}
        self._loss: dict[int, float] = dict.fromkeys(self._nodes, 0.0)
        self._limited: set[int] = set()

    @property
    def links_cut(self) -> set[Link]:
        return {(sender, node) for node, senders in self._deaf.items() for sender in senders}

    def cut(self, links: Collection[Link]) -> None:
        """Cut these links, and restore all others. A link is (from, to), in one direction."""
        for node in self._nodes:
            deaf = frozenset(sender for sender, receiver in links if receiver == node)
            if deaf != self._deaf[node]:
                self._deaf[node] = deaf
                self._write(node)

    def lose(self, percent: float, nodes: Collection[int] | None = None) -> None:
        """Let the given nodes (by default all) lose this percentage of their incoming packets."""
        for node in self._nodes if nodes is None else nodes:
            if percent != self._loss[node]:
                self._loss[node] = percent
                self._write(node)

    def limit(self, kbit_per_s: int, nodes: Collection[int] | None = None) -> None:
        """Limit the rate at which the given nodes (by default all) send to the others."""
        for node in self._nodes if nodes is None else nodes:
            self._tc(
                *(node, "replace", "dev", "peers", "root", "tbf", "rate", f"{kbit_per_s}kbit"),
                *("burst", str(BURST_BYTES), "latency", f"{QUEUE_MS}ms"),
            )
            self._limited.add(node)

    def heal(self) -> None:
        """Remove all cuts, losses and limits."""
        self.cut(())
        self.lose(0.0)
        for node in sorted(self._limited):
            self._tc(node, "delete", "dev", "peers", "root")
        self._limited.clear()

    def _write(self, node: int) -> None:
        deaf = [self._networks.address(sender, "peers") for sender in sorted(self._deaf[node])]
        self._run(node, ("nft", "-f", "-"), rules(deaf, self._loss[node]))

    def _tc(self, node: int, *words: str) -> None:
        self._run(node, ("tc", "qdisc", *words))

    def _run(self, node: int, command: tuple[str, ...], text: str = "") -> None:
        done = subprocess.run(
            [*self._networks.prefix(node), *command],
            input=text,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
        )
        if done.returncode != 0:
            raise NamespaceError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}\n{text}")


def rules(deaf_to: Collection[str], loss_percent: float) -> str:
    """Return the complete rules of a node in the language of nft. They replace all earlier ones."""
    drops = []
    if deaf_to:
        drops.append(f"iifname peers ip saddr {{ {', '.join(deaf_to)} }} drop")
    if loss_percent:
        parts = round(loss_percent * LOSS_PARTS / 100)
        drops.append(f"iifname peers numgen random mod {LOSS_PARTS} < {parts} drop")
    return (
        "table inet lab\ndelete table inet lab\n"
        "table inet lab { chain hears { type filter hook input priority 0; policy accept;\n"
        + "".join(f"{drop}\n" for drop in drops)
        + "}\n}\n"
    )
