"""service: registers services, and finds them by name."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from quorumlog._text.words import split_pair
from quorumlog_cli.commands.program import Interrupts, check_program
from quorumlog_cli.console.arguments import add_command, add_group, argument_type, whole_seconds
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run, with_client

if TYPE_CHECKING:
    from kvstore.client import Client, ServiceInstance

_HELP = """\
Services register their addresses under a name, and others find them. An instance that dies is removed when
its lease expires.
"""

_REGISTER_HELP = """\
Register an instance of a service at ADDRESS, which is HOST:PORT, until interrupted. With "-- PROGRAM", run
PROGRAM without a shell, and register the instance until it ends.
"""

_EXAMPLES = """\
examples:
  quorumlog service register pay 10.0.0.7:8080 --label zone=a -- ./pay-server
  quorumlog service resolve pay                  its addresses, one on each line
  quorumlog service watch pay                    all addresses in one line, now and after each change
"""


def add_arguments(subparsers: Any) -> None:
    commands = add_group(
        subparsers, "service", "service discovery: register services, and find them", _HELP, _EXAMPLES
    )

    register = add_command(
        commands, "service register", run_register, "register an instance of a service", _REGISTER_HELP
    )
    resolve = add_command(commands, "service resolve", run_resolve, "print the addresses of a service")
    watch = add_command(commands, "service watch", run_watch, "follow the addresses of a service")
    for parser in (register, resolve, watch):
        parser.add_argument("name", metavar="NAME", type=_service_name, help="name of the service")
    register.takes_program = True
    register.add_argument("address", metavar="ADDRESS", help="HOST:PORT at which the instance serves")
    register.add_argument(
        "--label",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="attach a label to the instance; may be given several times",
    )
    register.add_argument(
        "--ttl",
        type=whole_seconds,
        default=10,
        metavar="SECONDS",
        help="TTL of the lease: how long the instance stays registered after it dies (default: 10)",
    )
    add_command(commands, "service list", run_list, "list the instances of all services")


def run_register(args: argparse.Namespace) -> Exit:
    from kvstore.registry import ServiceInstance

    check_program(args.program)
    if not args.ttl:
        raise UsageError("--ttl must be at least 1")
    labels = dict(map(_label, args.label))
    try:
        ServiceInstance(args.name, args.address, labels).check()
    except ValueError as error:
        raise UsageError(str(error)) from None

    async def action(client: Client, output: Output) -> Exit:
        registered = client.service_register(args.name, args.address, labels, ttl_s=args.ttl)
        with Interrupts() as interrupts:
            async with registered as registration:
                if args.program:
                    return await interrupts.run_program(args.program, args.command)
                terminated = interrupts.termination_event()
                _print(output, [registration.instance])
                output.flush()
                await terminated.wait()
        return Exit.OK

    return run(args, action, is_write=False)


@with_client(is_write=False)
async def run_resolve(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    instances = await client.service_resolve(args.name)
    _print(output, instances)
    if not instances:
        complain(f"quorumlog {args.command}", f"no instance of {args.name} is registered")
        return Exit.REFUSED
    return Exit.OK


@with_client(is_write=False)
async def run_watch(args: argparse.Namespace, client: Client, output: Output) -> None:
    async with aclosing(client.service_watch(args.name)) as states:
        async for instances in states:
            output.result(" ".join(instance.address for instance in instances), json=_json(instances))
            output.flush()


@with_client(is_write=False, default_output="table")
async def run_list(args: argparse.Namespace, client: Client, output: Output) -> None:
    _print(output, await client.service_list())


def _print(output: Output, instances: Sequence[ServiceInstance]) -> None:
    if output.is_json:
        output.json(_json(instances))
    elif output.is_table:
        rows = [(each.name, each.address, _labels_text(each)) for each in instances]
        output.table(("SERVICE", "ADDRESS", "LABELS"), rows)
    else:
        for instance in instances:
            output.line(instance.address)


def _json(instances: Sequence[ServiceInstance]) -> list[dict[str, Any]]:
    return [{"name": each.name, "address": each.address, "labels": each.labels} for each in instances]


def _labels_text(instance: ServiceInstance) -> str:
    return ",".join(f"{key}={value}" for key, value in instance.labels.items())


def _label(text: str) -> tuple[str, str]:
    key, separator, value = split_pair(text)
    if not separator:
        raise UsageError(f"--label {text!r} is not KEY=VALUE")
    return key, value


@argument_type
def _service_name(text: str) -> str:
    from kvstore.registry import check_name

    check_name(text)
    return text
