"""Shell commands that messages suggest to an operator."""

import shlex


def tx_command(name: str, *operands: str, options: str = "") -> str:
    """Return a `quorumlog tx NAME ...` command line. Operands such as ids are user input, so they are quoted
    and cannot be mistaken for options."""
    if any(operand.startswith("-") for operand in operands):
        words = [options, "--", shlex.join(operands)]
    else:
        words = [shlex.join(operands), options]
    return " ".join(filter(None, ("quorumlog tx", name, *words)))
