"""Runs a workflow once, without faults, for an ordinary unit test."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .._protocol.state import Status
from ..databases import Source
from ..errors import RolledBack
from ..outbox import Relay
from ..transactions import Saga
from ..values import result_type
from ..workflows import SyncWorkflows, Workflows
from ..workflows.serialization.arguments import decode_result
from .runner import AnyWorkflow, Runner, set_up
from .services import Service


def run_once(
    what: AnyWorkflow | Saga | None = None,
    *arguments: Any,
    fresh: Callable[[], object] = lambda: None,
    services: Mapping[str, Service] | None = None,
    events: Mapping[str, Any] | None = None,
    messages: Mapping[str, Sequence[Any]] | None = None,
    workers: Sequence[Workflows | SyncWorkflows] = (),
    rounds: int | None = None,
    outbox: Source | Relay | None = None,
    start: Callable[[], object] | None = None,
) -> Any:
    """Run a workflow or saga with your real services and databases, but without a cluster or a broker.

    It returns once all workflows have ended, and all messages are processed. The journal is in memory and
    time is virtual, so sleeps, backoff and timers take no real time. Call it without `await`, also in a test
    defined with `async def`, whose event loop it then uses.

    Your code may await real I/O. The clock runs at its real speed meanwhile, and a wait of 30 seconds fails
    the test. Functions defined with `def` run one at a time in the calling thread.

    Args:
        what: A function decorated with `@flows.workflow`, or a `Saga` without `then` and `passes_results`.
            Leave it out to test only `start` and its messages.
        *arguments: The workflow's arguments.
        fresh: Called first, to reset your data. It may be `async`. By default, nothing is reset.
        services: Who is at each URL. For a prefix such as "http://wallet:8082": an ASGI or WSGI application.
            For a whole URL: a function of the query and the body, which returns a `Response`. For
            `kafka://TOPIC` and `rabbitmq://...`: an `outbox.Consumer`, or its function, which then gets the
            database `outbox`; or a list of those, which may be empty. None by default.
        events: The value of each event that the workflow awaits with `run.event`, by name. None by default.
        messages: The values that the workflow receives with `run.receive`, as a list for each name. Like
            events, they are there when a workflow starts, also a child. None by default.
        workers: The `Workflows` of other services, whose workflows a step starts through a client. Without
            their worker, those are stored but never run.
        rounds: For a workflow that never ends: the run is over once it has continued as new this many times,
            or only waits for an event or a message that will not come. By default, it must end.
        outbox: Your database, or your `outbox.Relay`, or a list of those. A simulated relay then delivers the
            messages of its outbox. None by default.
        start: A function that starts the workflow in place of `*arguments`, as your web process does. It may
            be `async`. It may go on to sleep, to send events and messages, and to cancel. None by default.

    Returns:
        The workflow's result, converted by its annotation. None without one, or if `rounds` has stopped it.

    Raises:
        RolledBack: The workflow was rolled back.
        AssertionError: A step keeps failing, a message is stuck, or `services` lacks a URL.
        Exception: Whatever has halted the workflow, or `start` has raised. It has the trace as a note.
        TypeError: An argument has another type.
        ValueError: A value is not JSON or exceeds a limit, or the saga uses `then` or `passes_results`.
        RuntimeError: The workflow waits forever, or the running event loop is not asyncio's selector loop.
    """
    setup = set_up(
        what, arguments, services, events, messages, workers, rounds, outbox, start, is_strict=True
    )
    with Runner(setup, fresh) as runner:
        record = runner.run_without_faults(None).record
    if record is None or setup.workflow is None or not record.has_ended:
        return None
    if record.status is not Status.SUCCEED:
        error = RolledBack(record.gid, record.reported_text)
        error.may_be_committed = record.may_be_committed
        raise error
    return decode_result(record.text, result_type(setup.workflow.function))
