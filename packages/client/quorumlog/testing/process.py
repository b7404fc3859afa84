"""A simulated process: the real workers and clients, with faults injected into their steps and writes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from .._protocol.errors import NotFound
from .._protocol.limits import REQUEST_BYTES_MAX
from ..errors import Rejected, Unavailable
from ..http import Reply
from ..workflows import Workflows
from ..workflows.calls.service_client import ServiceClient
from ..workflows.execution.attempts import INTERRUPTED, Attempts
from ..workflows.execution.execution import Execution, Irreversible
from ..workflows.journal.connection import Answer, Cluster
from ..workflows.replay.identity import is_workflow_call
from ..workflows.replay.outcomes import Ended
from ..workflows.replay.scopes import Operation
from ..workflows.signals import Gone, Nondeterminism
from ..workflows.steps.step import Invocation
from ..workflows.worker.worker import Worker
from .environment import TIMED, TimedAttempt
from .faults import Action, Event, Kind, describe_writes
from .io_loop import CANCEL_S_MAX, IoLoop
from .relay import SimulatedRelay

if TYPE_CHECKING:
    from .simulation import Simulation

FAILURES_MAX: Final = 8
"""Abort a run after this many failures of a step with unlimited attempts. Injected faults cause fewer."""
ROUNDS_MAX: Final = 100
"""A workflow that continues as new this often is considered endless, unless the test sets `rounds`."""
OVERDUE_S: Final = 2.0
"""How long a hanging step overruns its timeout. This exceeds the first backoff, so the attempt finishes after
its retry."""


class HaltedByFault(Exception):
    """A failure was injected after a point of no return, and the workflow halted as expected."""


class Process:
    """A process with a worker for each `Workflows` that it uses. It is also their `Transport`."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.workers: dict[Workflows, Worker] = {}
        self.steps: set[asyncio.Task[Any]] = set()
        """The tasks of the running attempts."""
        self._clients: dict[object, ServiceClient] = {}
        self._coordinator = simulation.coordinator
        self.killed: asyncio.Future[None] = simulation.loop.create_future()
        self._worker_ids: set[str] = set()
        self.relay = SimulatedRelay(self)

    def get_worker(self, flows: Workflows) -> Worker:
        """Return a service's worker, starting it if necessary."""
        if flows not in self.workers:
            context = self.simulation.context
            settings = flows._settings._replace(attempts_max=FAILURES_MAX)
            environment = self.simulation.environment.of(flows, self.simulation.network)
            worker = self.workers[flows] = Worker(settings, self, environment, context)
            worker.execution_class = partial(_InstrumentedExecution, self)  # type: ignore[assignment]
            asyncio.create_task(self._open(worker), context=context.copy())  # noqa: RUF006
        return self.workers[flows]

    def get_client(self, owner: object, service: str, cluster: Cluster) -> ServiceClient:
        """Return the `ServiceClient` that sends `owner`'s requests to the in-memory coordinator."""
        if owner not in self._clients:
            self._clients[owner] = _Client(service, self, cluster, Context())
        return self._clients[owner]

    async def _open(self, worker: Worker) -> None:
        with suppress(Unavailable):  # the process has crashed
            await worker.open()

    async def run(self, main: Coroutine[Any, Any, None]) -> bool:
        """Run a coroutine, and return whether it finished before this process was killed."""
        running = asyncio.create_task(main)
        running.add_done_callback(lambda _: running.cancelled() or running.exception())
        await asyncio.wait([running, self.killed], return_when=asyncio.FIRST_COMPLETED)
        if self.killed.done():
            return False
        running.result()
        return True

    def kill(self) -> None:
        """Simulate a crash: no more entries or steps. Running steps are cancelled and roll back."""
        if not self.killed.done():
            self.killed.set_result(None)
            for worker in self.workers.values():
                for execution in [*worker.executions.values()]:
                    execution.abandon()

    async def close_clients(self) -> None:
        for client in [*self.workers.values(), *self._clients.values()]:
            await client.close()

    async def end(self) -> None:
        """Kill the process, wait for its tasks to finish, and end its leases."""
        self.kill()
        await self.close_clients()
        with suppress(TimeoutError):
            async with asyncio.timeout(CANCEL_S_MAX), self.relay.using_database:
                pass
        await self.simulation.loop.cancel_tasks()
        for worker_id in self._worker_ids:
            self._coordinator.leave(worker_id)

    def reach(self, event: Event) -> Kind | None:
        """Record an event, and return the fault to inject there. Raises Gone if the process is dead."""
        self.simulation.loop.note_progress()
        kind = None if self.killed.done() else self.simulation.injector.reach(event)
        if self.killed.done():
            raise Gone
        return kind

    # --- the transport --------------------------------------------------------------------------------------

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        if len(body) > REQUEST_BYTES_MAX:
            return Reply(413, json.dumps({"error": f"a request may have {REQUEST_BYTES_MAX} bytes"}))
        with suppress(Gone):
            if not self.killed.done():
                try:
                    return Reply(200, json.dumps(await self._answer(route, json.loads(body))))
                except NotFound as error:
                    return Reply(404, json.dumps({"error": str(error)}))
                except Rejected as error:
                    text = str(error).removeprefix(f"transaction {gid}: ")  # the caller adds the prefix again
                    return Reply(409, json.dumps({"error": text}))
        raise Unavailable(gid, "the worker has crashed")

    async def close(self) -> None:
        pass

    async def _answer(self, route: str, request: Answer) -> Answer:
        service, worker, coordinator = request["service"], request["process"], self._coordinator
        self._worker_ids.add(worker)
        if route == "poll":
            return await coordinator.poll(service, worker, request)
        if route == "await":
            return await coordinator.await_ends(request)
        if route == "list":
            return coordinator.find(service, request)
        if route == "batch":
            return {"answers": [self._command(service, worker, command) for command in request["commands"]]}
        if request.get("prevent_start"):
            coordinator.prevent_start(service, request["gid"])
        if "gid" in request and request["gid"] not in coordinator.records and self is self.simulation.outside:
            raise NotFound(f"there is no transaction {request['gid']}")
        if "earlier_id" in request:
            has_message = partial(coordinator.has_message, request["gid"])
            if has_message(request["earlier_id"]) and not has_message(request["message_id"]):
                return {"is_new": False, "has_earlier_id": True}
        if request.get("gid") not in coordinator.records:  # it may be a workflow that the test does not run
            if route == "message":
                return {"is_new": coordinator.send_elsewhere(request["gid"], request["message_id"])}
            return {}
        if route == "message":
            return {"is_new": coordinator.send_message(request["gid"], request)}
        if route == "send" and request["event"] not in self.simulation.setup.events:  # preset ones win
            coordinator.send(request["gid"], request)
        elif route == "cancel":
            coordinator.cancel(request["gid"], request["data"])
        return {}

    def _command(self, service: str, worker: str, command: Answer) -> Answer:
        gid = command["gid"]
        if "restart" in command and self._is_endless(gid):
            self.simulation.give_up(
                f"workflow {gid} has continued as new {ROUNDS_MAX} times. If it never ends, pass `rounds`"
            )
        writes = [*describe_writes(command)]
        for description, step_id in writes:
            self.reach(Event(f"{description} is sent to the journal", step_id))
        answer = self._coordinator.command(service, worker, command)
        for description, step_id in writes:
            self.reach(Event(f"{description} is stored", step_id))
        if "suspend" in command and answer["is"] == "released":
            self.reach(Event("the workflow is suspended", gid))
        return answer

    def _is_endless(self, gid: str) -> bool:
        return (
            self.simulation.setup.rounds is None
            and self._coordinator.records[gid].run.generation >= ROUNDS_MAX
        )


class _Client(ServiceClient):
    """A client that raises if it is awaited on another event loop, since that would deadlock the test."""

    async def wait(self, gid: str) -> Ended | None:
        if not isinstance(asyncio.get_running_loop(), IoLoop):
            raise RuntimeError(
                f"the workflow {gid} cannot run while another event loop waits for it, such as that of a"
                " TestClient. Define the caller with `async def`, and use httpx.ASGITransport for a route"
            )
        return await super().wait(gid)


class _InstrumentedExecution(Execution):
    """An execution that injects faults into its steps."""

    def __init__(self, process: Process, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._process = process
        self._simulation = process.simulation

    async def run(self, *arguments: Any) -> Ended:
        try:
            return await super().run(*arguments)
        except Exception as error:  # the workflow halted, possibly with no caller waiting
            self._simulation.has_diverged |= isinstance(self._halted, Nondeterminism)
            self._simulation.fail(HaltedByFault() if self._is_halted_by_fault(str(error)) else error)
            raise Gone from None

    def _is_halted_by_fault(self, reason: str) -> bool:
        """Return whether the halt is due to an injected failure or a crash in a step's last attempt."""
        return isinstance(self._halted, Irreversible) and (
            self._simulation.injector.has_failed_a_step or INTERRUPTED in reason
        )

    def _can_fail(self, attempts: Attempts) -> bool:
        """Return whether the test may make a step refuse or fail permanently.

        It may not during a rollback, because the step could be part of that rollback. Nor may it fail a call
        to an existing workflow: `Refused` would imply that the callee was rolled back, but it keeps running.
        """
        records = self._simulation.coordinator.records
        tested, action = records.get(self._simulation.gid), attempts._work.action
        if tested and tested.run.is_aborting:
            return False
        if isinstance(action, Invocation) and is_workflow_call(attempts.operation.entry):
            return not any(
                isinstance(argument, str) and argument in records for argument in action._arguments[:2]
            )
        return True

    def start(self, operation: Operation) -> None:
        operation.may_have_run |= self._simulation.setup.is_saga  # a saga also compensates a refused step
        super().start(operation)

    def attempt(self, attempts: Attempts, action: Action) -> Awaitable[Any]:
        return action() if attempts.only_waits else self._attempt(attempts, action)

    async def _attempt(self, attempts: Attempts, action: Action) -> Any:
        entry, work, process = attempts.operation.entry, attempts._work, self._process
        injector, task = self._simulation.injector, asyncio.current_task()
        assert task is not None
        name = f"{entry.undo} (compensation)" if attempts.is_undo else entry.name
        is_call = not attempts.is_undo and entry.type in ("step", "transaction", "post")
        can_fail, is_limited = is_call and self._can_fail(attempts), work.retry.attempts is not None
        step = Event(name, f"{self.gid}/{entry.id}", is_limited=is_limited and can_fail)
        begins = step._replace(
            text=f"{name} begins",
            is_step=can_fail,
            is_sent=can_fail and entry.type == "post",
            is_timed=work.timeout_s is not None,
        )
        kind = process.reach(begins)
        injector.before_step(step, kind, action)
        if work.timeout_s is not None:
            hang_s = work.timeout_s + OVERDUE_S if kind == "timeout" else 0.0
            TIMED.set(TimedAttempt(work.timeout_s, hang_s, process.killed))
        process.steps.add(task)
        try:
            with self._simulation.in_step(name):
                result = await action()
        except Exception as error:
            injector.note_failure(name, error)
            raise
        finally:
            process.steps.discard(task)
            process.relay.wake()
        injector.after_step(step, process.reach(step._replace(text=f"{name} is done", is_finished=is_call)))
        return result

    def flag_failing(self, attempts: Attempts, attention: str) -> None:
        super().flag_failing(attempts, attention)
        if attempts.is_undo or attempts._work.retry.attempts is None:
            with suppress(Gone):
                self._simulation.give_up(attention)

    def track_overdue(self, attempt: asyncio.Task[Any], name: str) -> None:
        self._simulation.injector.trace.append(f"    {name} times out")
        super().track_overdue(attempt, name)
