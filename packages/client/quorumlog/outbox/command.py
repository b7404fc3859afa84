"""The `quorumlog outbox` commands, which run a relay or consumer, and look up, retry or drop messages.

They also work without the server, as `python -m quorumlog outbox ...`, so they import nothing from the
server's CLI. `relay` and `consume` first wait for the database and check its tables.
"""

import argparse
import asyncio
import inspect
import io
import json
import logging
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, nullcontext, redirect_stdout
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from .._standard_error import queue_standard_error
from .._text.printable import blanked, one_line
from ..databases import Database, InvalidUsage, Source, transact, use
from ..databases.outages import is_setup_error
from ..databases.scopes import close_connections
from ..io import DaemonThread
from ..projects import HELP, describe_user_error, import_object, load_source
from ..tables.creation import UnusableTable, may_be_missing
from ..tables.definitions import BARRIER, OUTBOX, Table
from .admin import STUCK_MAX, drop, drop_unreadable, read_backlog, retry
from .consumer import Consumer
from .queries import MessageInfo, find, read_payloads
from .relay import Relay
from .relay.leases import check_table
from .relay.loop import until_signal
from .table import FAILURES_MAX, use_database
from .throttled_log import ThrottledLog, first_line

type Resolve = Callable[[Any], Any]
"""Runs an awaitable to completion and returns its result. Any other value is returned unchanged."""
type Command = Callable[[argparse.Namespace, Source, Resolve], str | None]
"""Runs a command. Returns an error message if it was given an id or a key that it could not find."""

_LOG_FORMAT = "%(asctime)s %(levelname)s %(message)s"

_EXAMPLES = f"""\
SOURCE is the MODULE:NAME of the object that your service uses to open its database, such as shop:connect.
{HELP}
Commands exit with status 2 on a setup error, such as a missing table.

examples:
  PROGRAM relay shop:connect      deliver messages until interrupted
  PROGRAM list shop:connect       show the backlog, and which keys are stuck and why
  PROGRAM show shop:connect ID    show the state of a message
  PROGRAM drop shop:connect ID    abandon a message, which unblocks the next one with its key
  PROGRAM drop account:connect --unreadable account
  PROGRAM consume account:connect kafka://orders account:pay --name account

Relays and consumers take their settings from the environment: QUORUMLOG_COORDINATOR, QUORUMLOG_KAFKA and
QUORUMLOG_RABBITMQ name the brokers. QUORUMLOG_OUTBOX_HEADERS adds headers: {{"URL": {{"NAME": "VALUE"}}}}.
QUORUMLOG_SIGNING_SECRET signs their HTTP calls. Workflow starts, workflow messages and topic messages go to
the coordinator, with QUORUMLOG_COORDINATOR_TOKEN, QUORUMLOG_CACERT, QUORUMLOG_CERT and QUORUMLOG_KEY.
"""

RETRY_S: Final = 1.0


class _BadSetting(Exception):
    """An argument or an environment variable is invalid, or a broker's client is not installed."""


class _Parser(argparse.ArgumentParser):
    """A parser whose errors explain how to pass an id that starts with a hyphen."""

    def error(self, message: str) -> NoReturn:
        if "ID" in message.replace(",", " ").split() or message.startswith("unrecognized arguments"):
            message += ". Put -- before an id that begins with a hyphen"
        super().error(message)


def main(arguments: Sequence[str], program: str) -> int:
    """Run a command, and return the exit status. `program` is the name shown to users."""
    args = build_parser(program).parse_args(arguments)
    command = f"{program} {args.command}"
    if args.run in (_relay, _consume):  # before importing the source, which may configure logging
        queue_standard_error(logging.Formatter(_LOG_FORMAT))
    try:
        source = load_source(args.source)
    except ValueError as error:
        return _print_error(command, f"{args.source}: {error}", 2)
    output = io.StringIO()  # written afterwards, so that a full disk is not blamed on the database
    try:
        with (
            nullcontext() if args.run in (_relay, _consume) else redirect_stdout(output),
            closing(asyncio.Runner()) as runner,  # a single loop, since pooled connections are bound to it
        ):
            problem = args.run(args, source, partial(_resolve, runner))
    except _BadSetting as error:
        return _print_error(command, str(error), 2)
    except KeyboardInterrupt:
        return 130
    except Exception as error:  # any driver's error
        if is_setup_error(error):
            return _print_error(command, f"{args.source}: {describe_user_error(error)}", 2)
        return _print_error(command, f"database error: {str(error) or type(error).__name__}", 1)
    if sys.stdout is not None:  # the caller may have closed it
        sys.stdout.write(output.getvalue())
    return _print_error(command, problem, 1) if problem else 0


def build_parser(program: str) -> argparse.ArgumentParser:
    parser = _Parser(
        prog=program,
        description="Deliver the messages in a service's own database.",
        epilog=_EXAMPLES.replace("PROGRAM", program),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(title="commands", dest="command", metavar="COMMAND", required=True)

    def command(name: str, run: Command, text: str) -> argparse.ArgumentParser:
        subparser = commands.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}.")
        subparser.add_argument("source", metavar="SOURCE", help="MODULE:NAME, such as shop:connect")
        subparser.set_defaults(run=run)
        return subparser

    command("relay", _relay, "deliver messages until interrupted")
    text = "deliver the messages of a Kafka topic or a RabbitMQ queue to a service, until interrupted"
    _add_consume_arguments(command("consume", _consume, text))
    _add_show_arguments(command("show", _show, "show the state of messages, optionally by id or key"))
    listing = command("list", _list, "show the backlog, and which keys are stuck and why")
    listing.add_argument("--json", action="store_true", help="print JSON for monitoring tools")
    retrying = command("retry", _retry, "retry messages now, without waiting for their backoff")
    text = "also reopen dropped messages, unless their reversal had begun"
    retrying.add_argument("--dropped", action="store_true", help=text)
    ids = "message ids, as printed by `list` and `show`"
    retrying.add_argument("ids", metavar="ID", nargs="+", help=ids)
    dropping = command("drop", _drop, "abandon messages, which unblocks later messages with the same keys")
    dropping.add_argument("ids", metavar="ID", nargs="*", help=ids)
    text = "instead of ids, drop all of this consumer's unreadable records, even those only missing an id"
    dropping.add_argument("--unreadable", metavar="CONSUMER", help=text)
    return parser


def _add_consume_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("broker", metavar="FROM", help="kafka://TOPIC or rabbitmq://QUEUE")
    add("url", metavar="HANDLER", help="the message handler: a function as MODULE:NAME, or a URL")
    add("--name", required=True, help="the consumer's permanent name, and its default Kafka group id")
    add("--reverse", default="", metavar="URL", help="the producer's compensation (default: retry forever)")
    add(
        "--check-back",
        default="",
        metavar="URL",
        help="the participant's check-back, for --reverse with a URL",
    )
    text = f"failed attempts before a message is reversed (default: {FAILURES_MAX})"
    add("--failures-max", type=int, default=FAILURES_MAX, metavar="N", help=text)
    add(
        "--id-header",
        default="",
        metavar="NAME",
        help="the header that holds the message id, such as Debezium's id",
    )
    text = "deliver records without a value (default: to a URL, but not to a function)"
    add("--tombstones", action=argparse.BooleanOptionalAction, help=text)
    text = "messages to process concurrently. Above 1, only per-key order is preserved (default: 1)"
    add("--concurrency", type=int, metavar="N", help=text)
    text = "let messages share a database transaction, which is faster (default: each has its own)"
    add("--share-transactions", action="store_true", help=text)
    text = "delete old ids after this time, which must exceed the topic's retention (default: never)"
    add("--forget-after", dest="forget_after_s", type=float, metavar="SECONDS", help=text)


def _add_show_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("id", metavar="ID", nargs="?", help="a message id")
    add("--key", help="show the messages with this key")
    add("--consumer", default="", metavar="NAME", help="search the messages that this consumer has received")
    add("--after", type=int, default=0, metavar="NUMBER", help="the last number of the previous page")
    add("--limit", type=int, default=100, metavar="N", help="the page size, up to 1000 (default: 100)")
    add("--payload", action="store_true", help="also print each payload as it is stored")
    add("--json", action="store_true", help="print JSON")


def _print_error(command: str, text: str, exit_status: int) -> int:
    sys.stderr.write(f"{command}: {one_line(text)}\n")
    return exit_status


def _relay(args: argparse.Namespace, source: Source, resolve: Resolve) -> None:
    resolve(_serve(partial(Relay, source), source, Requirements([OUTBOX])))


def _consume(args: argparse.Namespace, source: Source, resolve: Resolve) -> None:
    names = ["name", "reverse", "check_back", "failures_max", "id_header", "tombstones"]
    names += ["concurrency", "share_transactions", "forget_after_s"]
    try:
        handler = args.url if "://" in args.url else import_object(args.url)
    except (Exception, SystemExit) as error:
        raise _BadSetting(f"{args.url}: {describe_user_error(error)}") from None
    options = {name: getattr(args, name) for name in names}
    requirements = Requirements([OUTBOX, BARRIER], inspect.iscoroutinefunction(handler))
    resolve(_serve(partial(Consumer, source, args.broker, handler, **options), source, requirements))


def _serve(new_relay: Callable[[], Relay], source: Source, requirements: Requirements) -> Awaitable[None]:
    try:
        relay = new_relay()
    except (ImportError, TypeError, ValueError) as error:
        raise _BadSetting(error) from None
    logging.basicConfig(format=_LOG_FORMAT, level=logging.INFO)
    return until_signal(partial(check_and_run, relay, source, requirements))


def _list(args: argparse.Namespace, source: Source, resolve: Resolve) -> None:
    summary, has_more, unreadable = resolve(use(source, read_backlog))
    if args.json:
        stuck = [message._asdict() for message in summary.stuck]
        fields = {"stuck": stuck, "has_more_stuck": has_more, "unreadable": unreadable}
        sys.stdout.write(json.dumps(summary._asdict() | fields) + "\n")
        return
    age = f", the oldest for {summary.oldest_s:.0f} s" if summary.waiting else ""
    sys.stdout.write(f"{summary.waiting} messages wait{age}\n")
    for message in summary.stuck:
        key = f"key {message.key}, " if message.key else ""
        sys.stdout.write(
            f"{message.id}: {message.state}, {key}{message.failures} failures, {message.behind} behind it\n"
            f"  {message.reason}\n"
        )
    if has_more:
        sys.stdout.write(f"only the first {STUCK_MAX} stuck keys are shown\n")
    if unreadable:
        advice = f"abandon them with `drop {args.source} --unreadable CONSUMER`"
        sys.stdout.write(f"{unreadable} records are unreadable. If the settings are correct, {advice}\n")


def _show(args: argparse.Namespace, source: Source, resolve: Resolve) -> str | None:
    options = {name: getattr(args, name) for name in ("key", "consumer", "after", "limit")}
    try:
        infos: list[MessageInfo] = resolve(find(source, args.id, **options))
    except ValueError as error:
        raise _BadSetting(error) from None
    after = infos[-1].number if len(infos) == args.limit else None
    is_missing = not infos and not args.after and (args.id is not None or args.key is not None)
    payloads: dict[int, str] = resolve(read_payloads(source, infos)) if args.payload else {}
    if args.json:
        messages = [info._asdict() for info in infos]
        if args.payload:
            messages = [message | {"payload": payloads.get(message["number"])} for message in messages]
        sys.stdout.write(json.dumps({"messages": messages, "next_after": after}) + "\n")
    elif infos:
        sys.stdout.write(_table(infos, payloads) + (f"next page: --after {after}\n" if after else ""))
    elif not is_missing:
        sys.stdout.write("no messages\n")
    if not is_missing:
        return None
    advice = "" if args.consumer else " For one that a consumer has received, add --consumer NAME."
    return f"no such message. Finished ones are kept for a week by default.{advice}"


def _table(messages: Sequence[MessageInfo], payloads: Mapping[int, str]) -> str:
    """Format a table with a line per message, each followed by its payload if given."""
    rows = [["ID", "KEY", "STATE", "ATTEMPTS", "REASON"]]
    for message in messages:
        reason = ": ".join(filter(None, (message.cause, message.reason)))
        cells = (message.id, message.key, message.state, str(message.attempts), reason)
        rows.append([one_line(cell) or "-" for cell in cells])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() + "\n" for row in rows]
    for index, message in enumerate(messages, 1):
        if message.number in payloads:
            lines[index] += f"  {blanked(payloads[message.number])}\n"
    return "".join(lines)


def _retry(args: argparse.Namespace, source: Source, resolve: Resolve) -> str | None:
    missing = [id_ for id_ in args.ids if not resolve(retry(source, id_, dropped=args.dropped))]
    if not missing:
        return None
    advice = "To reopen one that was dropped, add --dropped."
    if args.dropped:
        advice = "Only a dropped one can be reopened, and not if it is unreadable or its reversal had begun."
    return f"no pending message: {', '.join(missing)}. {advice}"


def _drop(args: argparse.Namespace, source: Source, resolve: Resolve) -> str | None:
    if bool(args.ids) == bool(args.unreadable):
        raise _BadSetting("pass either ids or --unreadable CONSUMER")
    if args.ids:
        missing = [id_ for id_ in args.ids if not resolve(drop(source, id_))]
        return f"no pending message: {', '.join(missing)}" if missing else None
    if not (count := resolve(drop_unreadable(source, args.unreadable))):
        return f"the consumer {args.unreadable} has no unreadable records"
    sys.stdout.write(f"dropped {count} unreadable records\n")
    return None


def _resolve(runner: asyncio.Runner, result: Any) -> Any:
    async def wait() -> Any:
        return await result

    return runner.run(wait()) if inspect.isawaitable(result) else result


class Requirements(NamedTuple):
    tables: list[Table]
    async_driver: bool = False


async def check_and_run(
    relay: Relay, source: Source, requirements: Requirements, stopped: asyncio.Event
) -> None:
    """Run a relay or consumer once its database responds. Setup errors are raised."""
    checking = asyncio.create_task(_wait_for_database(source, requirements))
    stopping = asyncio.create_task(stopped.wait())
    await asyncio.wait([checking, stopping], return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if not checking.cancel():
        checking.result()
        await relay.run(stopped)


async def _wait_for_database(source: Source, requirements: Requirements) -> None:
    thread, log = DaemonThread("outbox check"), ThrottledLog()
    try:
        while True:
            try:
                return await use_database(
                    source, partial(transact, body=partial(_check, requirements)), thread
                )
            except Exception as error:
                if is_setup_error(error):
                    raise
                log.warn(problem := first_line(error), "waiting for the outbox's database: %s", problem)
            await asyncio.sleep(RETRY_S)
    finally:
        thread.submit(close_connections)
        thread.shutdown()


async def _check(requirements: Requirements, database: Database) -> None:
    if requirements.async_driver and not database.is_asynchronous:
        raise InvalidUsage("it is not asynchronous, so define the consumer's function with `def`")
    await database.limit_lock_waits()
    for table in requirements.tables:
        try:
            await database.select(f"SELECT {', '.join(table.columns)} FROM {table.name} WHERE 1 = 0")  # noqa: S608
        except Exception as error:
            if not may_be_missing(database, error):
                raise
            reason = str(database.driver_error(error)).partition("\n")[0]
            raise UnusableTable(
                f"the table {table.name} cannot be read ({reason}). Check that SOURCE is the right database,"
                " and run its migrations: `python -m quorumlog tables` prints the DDL"
            ) from error
    await check_table(database)
