"""Confirmation prompts for irreversible commands."""

import argparse
import sys
from collections.abc import Iterable

from quorumlog._text.printable import printable
from quorumlog_cli.console.exits import Exit, UsageError, complain


def can_prompt() -> bool:
    """Return whether a terminal is available to prompt the user."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def check_confirmation(args: argparse.Namespace) -> None:
    """Raise UsageError if a confirmation is needed but there is no terminal."""
    if not args.yes and not can_prompt():
        raise UsageError("this needs confirmation, but there is no terminal; pass --yes to confirm")


def print_warning(warning: Iterable[str]) -> None:
    """Print the warning without asking for a confirmation."""
    if sys.stderr is not None:
        print(*map(printable, warning), sep="\n", file=sys.stderr, flush=True)


def confirm(warning: Iterable[str]) -> bool:
    """Print the warning, and prompt for confirmation. Anything but yes means no."""
    print(*map(printable, warning), "Continue? [y/N] ", sep="\n", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def report_declined(args: argparse.Namespace) -> Exit:
    complain(f"quorumlog {args.command}", "not confirmed, nothing was changed")
    return Exit.INTERRUPTED
