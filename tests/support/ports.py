"""Ports for the servers that tests start, each given out once. They come from blocks that this process has
claimed."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager

from quorumlog_cli.cluster.ports import BLOCK_PORTS, RANGE, claim_port_block, is_free

__all__ = ["RANGE", "free_port", "free_ports", "is_free", "port_block", "releasing_blocks"]

_claims: list[socket.socket] = []


def _ports() -> Iterator[int]:
    while True:
        first, claim = claim_port_block()
        claim.detach()
        yield from range(first, first + BLOCK_PORTS)


_unused = _ports()


def free_port() -> int:
    """Return a loopback port that nobody holds, and that is given to nobody else while this process runs."""
    return next(port for port in _unused if is_free(port))


def free_ports(count: int) -> list[int]:
    """Return `count` ports as `free_port` does."""
    return [free_port() for _ in range(count)]


def port_block() -> int:
    """Return the first of BLOCK_PORTS free ports in a row. They stay claimed until the test ends."""
    first, claim = claim_port_block()
    _claims.append(claim)
    return first


@contextmanager
def releasing_blocks() -> Iterator[None]:
    """Release the blocks that were claimed meanwhile. The machine has only 220, fewer than two runs need."""
    earlier = len(_claims)
    try:
        yield
    finally:
        while len(_claims) > earlier:
            _claims.pop().close()
