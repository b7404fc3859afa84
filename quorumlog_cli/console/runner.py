"""Runs a command: opens the client, prints the result, and turns failures into exit statuses."""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from quorumlog_cli.console.arguments import endpoints_text, tls_files, wants_nearest
from quorumlog_cli.console.exits import Exit, UsageError, complain, report_failure, report_write_error
from quorumlog_cli.console.login import credentials
from quorumlog_cli.console.output import Output, OutputError

if TYPE_CHECKING:
    from kvstore.client import Client

type Action = Callable[[Client, Output], Awaitable[Exit | None]]
"""A coroutine that sends requests, prints the results, and returns the exit status (None for OK)."""
Command = Callable[[argparse.Namespace], Exit]


def run(
    args: argparse.Namespace,
    action: Action,
    *,
    is_write: bool,
    default_output: str = "simple",
    response_bytes_max: int | None = None,
) -> Exit:
    """Run `action` with an open client. Explain a failure in one line, and return the exit status."""
    import asyncio

    from kvstore.client import Client, ClientError
    from kvstore.client.connection import MESSAGE_BYTES_MAX

    command = f"quorumlog {args.command}"
    output = Output(args.output or default_output, is_hex=getattr(args, "hex", False))

    login = credentials(args)
    try:
        cacert, cert, key = tls_files(args)
        client = Client(
            endpoints_text(args),
            timeout_s=args.timeout,
            cacert=cacert,
            cert=cert,
            key=key,
            user=login.user,
            password=login.password,
            response_bytes_max=response_bytes_max or MESSAGE_BYTES_MAX,
            nearest=wants_nearest(args),
        )
    except ValueError as error:
        raise UsageError(str(error)) from None
    except OSError as error:
        raise UsageError(f"{error.filename}: {error.strerror}") from None

    async def run_action() -> Exit:
        async with client:
            return await action(client, output) or Exit.OK

    try:
        status = asyncio.run(run_action())
        output.flush()
        return status
    except ClientError as error:
        output.flush_quietly()
        return report_failure(command, error)
    except OutputError as error:
        return report_output_failure(command, error)
    except KeyboardInterrupt, asyncio.CancelledError:  # a command may turn signals into cancellations
        caveat = "; the write may have been applied" if is_write else ""
        complain(command, f"interrupted{caveat}")
        return Exit.INTERRUPTED


def with_client(
    *, is_write: bool, default_output: str = "simple"
) -> Callable[[Callable[[argparse.Namespace, Client, Output], Awaitable[Exit | None]]], Command]:
    """Turn an action that also takes the parsed arguments into a command. See `run`."""
    return lambda action: (
        lambda args: run(args, partial(action, args), is_write=is_write, default_output=default_output)
    )


def print_locally(
    args: argparse.Namespace, show: Callable[[Output], None], *, default_output: str = "simple"
) -> Exit:
    """Print a result that needs no request, and return the exit status."""
    output = Output(args.output or default_output, is_hex=getattr(args, "hex", False))
    try:
        show(output)
        output.flush()
    except OutputError as error:
        return report_output_failure(f"quorumlog {args.command}", error)
    return Exit.OK


def report_output_failure(command: str, error: OutputError) -> Exit:
    """Report why the result of `command` could not be printed, and return the exit status."""
    assert isinstance(error.__cause__, OSError)
    return report_write_error(command, error.__cause__)
