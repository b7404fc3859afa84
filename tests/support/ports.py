"""Ports for the servers that tests start, each given out once. They come from blocks that this process has
claimed."""

from __future__ import annotations

from collections.abc import Iterator

from quorumlog_cli.cluster.ports import BLOCK_PORTS, RANGE, is_free, port_block

__all__ = ["RANGE", "free_port", "free_ports", "is_free", "port_block"]


def _ports() -> Iterator[int]:
    while True:
        first = port_block()
        yield from range(first, first + BLOCK_PORTS)


_unused = _ports()


def free_port() -> int:
    """Return a loopback port that nobody holds, and that is given to nobody else while this process runs."""
    return next(port for port in _unused if is_free(port))


def free_ports(count: int) -> list[int]:
    """Return `count` ports as `free_port` does."""
    return [free_port() for _ in range(count)]
