"""Describes the command line.

quorumlog put                     a command
quorumlog put --prev-kv           a flag without a value
quorumlog put --output VALUE      a flag with a value
quorumlog put --output json       one of its choices
"""

import argparse
from collections.abc import Iterator

from quorumlog.outbox import command as outbox
from quorumlog_cli.main import build_parser


def describe() -> Iterator[str]:
    yield from describe_parser("quorumlog", build_parser(with_server=True))
    yield from describe_parser("quorumlog outbox", outbox.build_parser("outbox"))  # the library parses these


def describe_parser(command: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    yield command
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield from describe_parser(f"{command} {name}", subparser)
        elif not action.option_strings:
            yield from (f"{command} {choice}" for choice in action.choices or ())
        for flag in action.option_strings:
            if action.nargs in (0, argparse.OPTIONAL):
                yield f"{command} {flag}"
            if action.nargs != 0:
                yield from (f"{command} {flag} {value}" for value in ("VALUE", *(action.choices or ())))
