"""Commands that messages suggest to an operator, who may paste them into a shell."""

from __future__ import annotations

import shlex


def tx_command(name: str, *operands: str, options: str = "") -> str:
    """Return `quorumlog tx NAME ...`. Users choose the operands, such as ids, so they are quoted, and none
    can pass for an option."""
    if any(operand.startswith("-") for operand in operands):
        words = [options, "--", shlex.join(operands)]
    else:
        words = [shlex.join(operands), options]
    return " ".join(filter(None, ("quorumlog tx", name, *words)))
