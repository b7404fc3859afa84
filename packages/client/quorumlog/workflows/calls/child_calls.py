"""Calls from one workflow to another: start, run, await the result, send and cancel.

    caller                      journal entry                     purpose
    --------------------------  --------------------------------  -------------------------------------------
    the function itself         `call`, and then its outcome      keeps a replay from repeating the call
    a step or a compensation    `request`, before it is sent      rejects an operator's rerun, and keeps a
                                                                  retry from sending a message twice
    either, to await a child    `child`, before it is created     lets a rollback cancel the child

Calls made directly by the workflow function use no step number, so a deploy may add or remove one, unless a
replay could mistake it for another (`child_ids.py`). A new call is not recorded if later steps already are.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from hashlib import sha256
from typing import Any, Final, Literal, NamedTuple, Protocol

from ..._protocol.backoff import backoff_s
from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.holds import SENT_AGAIN
from ..._protocol.redaction import redact
from ...errors import NeedsAttention, Rejected, Stopped, WorkflowNotFound
from ..determinism.child_ids import data_of_start, describe_start, digest_of, key_of
from ..determinism.fingerprints import Inputs
from ..determinism.inputs import Input
from ..execution.attempts import Attempts
from ..execution.state import CALLER, Caller
from ..journal.connection import AccessDenied, Answer, Cluster
from ..migrations.digests import digest_of_post
from ..replay.identity import is_workflow_call
from ..replay.outcomes import Ended, decode_ended, encode_ended
from ..replay.scopes import Work
from ..signals import Cancelled, Gone, Halted, Held
from ..steps.branches import Branch
from .requests import Call

type Verb = Literal["start", "run", "result", "send", "cancel"]
type Request = Callable[[Caller], Awaitable[Ended | None]]

_ID_REUSED: Final = (
    "an earlier round has already used the id {gid} for a workflow that has ended, so this round would skip"
    " its work. Put the round into the id, or read the old outcome with `result`"
)
_SENT_AGAIN: Final = (
    f"{SENT_AGAIN}: step {{id}}, {{step}}, sends `{{name}}` to {{gid}}, and an earlier attempt sent an equal"
    " message without an id. If the step repeats all its messages, `{accept}` drops the repeats. If it goes"
    " on where it failed, this is a new message: make sure that it has a `message_id=`, and run `{release}`"
)


class Client(Protocol):
    """The requests of a `ServiceClient` that go straight to the coordinator."""

    service: str
    is_closed: bool

    def is_in(self, cluster: Cluster) -> bool: ...
    async def request_start(self, call: Call, *, parent: str = "", started_by: str = "") -> Answer: ...
    async def send_read(self, gid: str, command: Mapping[str, str]) -> Answer: ...
    async def send_request(self, gid: str, route: str, body: Mapping[str, object]) -> Answer: ...
    async def wait(self, gid: str) -> Ended | None: ...


class Starter(NamedTuple):
    """The call that created a workflow. The coordinator stores it as text.

    `round` identifies one run of the caller: each `continue_as_new` or operator's rerun starts a new round.
    """

    verb: str
    round: str
    gid: str

    def __str__(self) -> str:
        return " ".join(self)

    def repeats(self, earlier: str) -> bool:
        """Return whether this is the same call in another round."""
        verb, _, rest = earlier.partition(" ")
        return earlier != str(self) and (verb, rest.partition(" ")[2]) == (self.verb, self.gid)


class ChildCall:
    """A single call to the workflow `gid`. Its public methods mirror `ServiceClient`'s."""

    def __init__(self, client: Client, caller: Caller, gid: str) -> None:
        self._client = client
        self._client_loop = asyncio.get_running_loop()
        self._caller = caller
        self._gid = gid
        self._execution = caller.execution
        self._children = caller.execution.children
        self._is_same_cluster = client.is_in(caller.execution.cluster)
        """Whether both workflows are in the same cluster, which a parent and its child must be."""
        self._marker = Entry("child")
        """The `child` entry that marks where the function made this call."""
        self._key = ""
        """The key that identifies the call in a replay."""
        self._inputs: Inputs | None = None
        """The inputs of the call, if the workflow function makes it directly."""

    async def start(self, call: Call) -> None:
        async def request(caller: Caller) -> None:
            await self._record(caller, "start")
            await self._start(caller, "start", call, "")

        await self._perform(self._start_entry("start", call), request)

    async def run(self, call: Call) -> Ended:
        async def request(caller: Caller) -> Ended:
            parent = await self._adopt(caller, "run")
            return await self._wait_for_outcome(caller, partial(self._start, caller, "run", call, parent))

        return await self._perform_wait(self._start_entry("run", call), request)

    async def result(self) -> Ended:
        async def request(caller: Caller) -> Ended:
            parent = await self._adopt(caller, "result") if self._gid in self._children.started else ""
            return await self._wait_for_outcome(caller, partial(self._request_result, parent))

        return await self._perform_wait(self._entry("result"), request)

    async def send(self, route: str, body: Mapping[str, str], *, has_id: bool = True) -> None:
        """Send an event or a message. If `has_id` is false, the message's id is random."""

        async def request(caller: Caller) -> None:
            nonce = await self._record(caller, "send")
            is_steps_message = route == "message" and nonce
            if is_steps_message and isinstance(caller, Attempts) and (not has_id or caller.may_repeat):
                await self._send_unless_repeated(caller, nonce, body, has_id=has_id)
            else:
                await self._dispatch(self._client.send_request(self._gid, route, body))

        entry, name = self._entry("send"), body.get("name") or body["event"]
        if isinstance(self._caller, Branch):
            entry = self._with_inputs(entry, json.loads(body["data"]))
        detail = body.get("message_id", name) if has_id else digest_of(name, body["data"])
        await self._perform(entry, request, detail)

    async def cancel(self, reason: str) -> None:
        """Cancel the workflow. A compensation that cancels a workflow started here also waits for it to end.

        If the compensated step did not succeed, the other workflow may not exist yet, but a request to start
        it may be in flight, even from an earlier worker. The coordinator then reserves the id to reject it.
        """

        async def request(caller: Caller) -> None:
            await self._record(caller, "cancel")
            may_be_missing = _compensates_unfinished_step(caller)
            is_started = self._gid in self._children.started
            body: dict[str, object] = {"data": reason}
            if may_be_missing and is_started and self._execution.replay.rollback:  # a rewind reuses the id
                body |= {"prevent_start": True, "parent": self._execution.gid}
            try:
                await self._dispatch(self._client.send_request(self._gid, "cancel", body))
            except WorkflowNotFound:
                if may_be_missing:
                    return
                raise
            if caller.is_undo and is_started:
                self._children.cancelled.append(
                    await self._wait_for_outcome(caller, partial(self._request_result, ""))
                )

        await self._perform(self._entry("cancel"), request)

    # --- callers --------------------------------------------------------------------------------------------

    def _entry(self, verb: Verb) -> Entry:
        return Entry("call", type=verb, name=self._gid)

    def _start_entry(self, verb: Verb, call: Call) -> Entry:
        """Return the entry for a start. A replay compares its fingerprint, if any, or else its arguments."""
        if not isinstance(self._caller, Branch):
            return self._entry(verb)
        entry = self._entry(verb)._replace(data=describe_start(call.gid, call.name, call.arguments))
        return self._with_inputs(entry, call.fingerprint_hash or data_of_start(call.function, call.arguments))

    def _with_inputs(self, entry: Entry, data: object) -> Entry:
        execution, named = self._execution, [Input("data", "data", data)]
        digest = digest_of_post(execution.gid, "", None)
        self._inputs = Inputs(execution.comparison.journal_values, execution.function, digest, named)
        return entry._replace(sibling=self._inputs.fingerprint.encode())

    def _check_against_journal(self, entry: Entry) -> None:
        """Halt if a call differs from the journal. Calls within a step's own code are not checked."""
        caller, execution = self._caller, self._execution
        if caller.is_undo:
            return
        if isinstance(caller, Branch):
            entry = entry._replace(place=caller.place_of_call)
        elif isinstance(caller, Attempts) and is_workflow_call(caller.operation.entry):
            entry = entry._replace(kind="request", id=caller.operation.id)
        else:
            return
        try:
            execution.comparison.check_call(entry, self._key, self._inputs)
        except Halted as error:
            execution.fail(error)

    async def _perform_wait(self, entry: Entry, request: Request) -> Ended:
        ended = await self._perform(entry, request)
        assert ended is not None
        # Only the service's own workers may name a class to import, and only a step raises it.
        is_own = self._is_same_cluster and self._client.service == self._execution.service
        return ended if is_own and isinstance(self._caller, Attempts) else ended._replace(refusal="")

    async def _perform(self, entry: Entry, request: Request, detail: str = "") -> Ended | None:
        """Make a call, or replay it. Raises Gone."""
        caller, execution, verb = self._caller, self._execution, entry.type
        self._key = key_of(entry, detail)
        if isinstance(caller, Branch) and execution.is_terminated and execution.journal.ended is None:
            raise Gone  # the function is being unwound, as for a suspension
        self._check_against_journal(entry)
        if not isinstance(caller, Branch):
            return await _run_on_loop(execution.loop, _send_request(request, caller))
        is_wait = verb in ("run", "result")
        operation = caller.call(entry, self._key, Work(partial(self._invoke, request), only_waits=is_wait))
        if verb == "run":
            self._marker = caller.note_child(self._gid)
        if operation is not None:
            is_cleanup = caller.scope.is_closed
            try:
                outcome = await caller.execution.perform(operation)
            except Cancelled:  # a function may still notify other workflows, e.g. in `finally`
                if is_wait or (verb == "start" and not is_cleanup):
                    raise
            else:
                if outcome.kind != "done" or outcome.data:
                    return self._decode_outcome(outcome)
        if verb != "result":
            self._children.unrecorded.add(self._gid)
        try:
            return await self._with_retries(request, caller)
        finally:
            execution.may_suspend = False  # the other workflow may be deleted before a late replay

    async def _invoke(self, request: Request) -> Entry:
        """Make a call on behalf of the function, and return the entry for its outcome."""
        caller = CALLER.get()
        assert caller is not None
        try:
            ended = await self._with_retries(request, caller)
        except Rejected as error:
            text = str(error).removeprefix(f"transaction {self._gid}: ")
            return Entry("failed", data=text, error=f"{type(error).__module__}:{type(error).__name__}")
        if ended is None:
            return Entry("done", data="null")
        if ended.succeeded and not self._execution.reserve_space(ended.text):
            return Entry("done")  # the function fetches this result again on every replay
        return encode_ended(self._gid, ended)

    def _decode_outcome(self, outcome: Entry) -> Ended:
        if outcome.kind == "failed" and not outcome.error.endswith(Stopped.__name__):
            is_missing = outcome.error.endswith(WorkflowNotFound.__name__)
            raise (WorkflowNotFound if is_missing else Rejected)(self._gid, outcome.data)
        return decode_ended(self._gid, outcome)

    async def _with_retries(self, request: Request, caller: Caller) -> Ended | None:
        """Send a request, and retry during an outage or while the other workflow is halted."""
        retries = 0
        try:
            while True:
                try:
                    return await request(caller)
                except Exception as error:
                    is_final = isinstance(error, Rejected) and not isinstance(error, AccessDenied)
                    if is_final or self._client.is_closed:
                        raise
                    if isinstance(error, NeedsAttention):
                        self._flag_attention(f"it waits for a child that has halted: {error}")
                    with self._children.awaiting(""):  # nothing would wake this workflow from a suspension
                        await caller.wait_for_child(asyncio.sleep(backoff_s(retries, first_s=0.25, max_s=5)))
                    retries += 1
        finally:
            self._flag_attention("")

    def _flag_attention(self, attention: str) -> None:
        if not self._execution.is_terminated:
            self._execution.health.flag(f"child {self._gid}", attention)

    # --- journal entries ------------------------------------------------------------------------------------

    async def _record(self, caller: Caller, verb: Verb) -> str:
        """Record that a request is about to be sent. Return its step's nonce, or "". Raises Gone."""
        if not isinstance(caller, Attempts):
            return ""
        step, nonce = caller.operation.entry, ""
        try:
            if step.kind == "call":
                await self._execution.until_stored(step.id, lambda: caller.operation.is_begun)
            else:
                undo = step.undo if caller.is_undo else ""
                key = self._key if verb == "send" and is_workflow_call(step) else ""
                entry = Entry("request", step.id, verb, self._gid, undo=undo, seen=step.seen, data=key)
                nonce = await self._children.record_request(entry)
        except Gone:
            ended = self._execution.journal.ended
            if ended is None or not ended.succeeded:  # a step may outlive a successful workflow
                raise
        await self._block_if_rewound(caller)
        return nonce

    async def _adopt(self, caller: Caller, verb: Verb) -> str:
        """Record the awaited workflow as a child, and return the parent's id, or "" if it cannot be one."""
        if caller.is_undo or not self._is_same_cluster:
            await self._record(caller, verb)
            return ""
        _begin_awaiting_step(caller)  # the step's start is stored together with the child
        entry = self._marker if self._marker.name and caller is self._caller else caller.note_child(self._gid)
        await self._children.record(entry._replace(type=verb))
        await self._block_if_rewound(caller)
        return self._execution.gid

    async def _block_if_rewound(self, caller: Caller) -> None:
        """Block a request recorded after an operator's rerun, since the rerun's checks did not see it."""
        if self._gid in self._execution.actions.late_children and not caller.is_undo:
            await caller.wait_for_child(self._execution.until(lambda: False, unless_halted=False))

    # --- requests -------------------------------------------------------------------------------------------

    async def _start(self, caller: Caller, verb: Verb, call: Call, parent: str) -> Answer:
        execution = self._execution
        reruns = execution.actions.reruns(caller.operation.id) if isinstance(caller, Attempts) else 0
        starter = Starter(verb, f"{execution.claimed.get('generation', 0)}.{reruns}", execution.gid)
        answer = await self._dispatch(
            self._client.request_start(call, parent=parent, started_by=str(starter))
        )
        is_repeated = answer["is"] == "ended" and starter.repeats(answer.get("started_by", ""))
        if is_repeated and self._gid not in self._children.inherited:
            execution.fail(Halted(_ID_REUSED.format(gid=self._gid)))
        return answer

    async def _send_unless_repeated(
        self, caller: Attempts, nonce: str, body: Mapping[str, str], *, has_id: bool
    ) -> None:
        """Send a step's message, unless an earlier attempt sent an equal one without an id.

        Such a message has an automatic id, which follows from its content and so is the same in each attempt.
        A message with an id of its own is checked against that id too, since a deploy may have added its id.
        """
        content = sha256(repr((nonce, self._gid, body["name"], body["data"])).encode()).hexdigest()
        equal = caller.equal_messages(content)
        async with equal.lock:
            automatic_id = f"{content[:24]}-{equal.automatic_ids + 1}"
            equal.automatic_ids += not has_id
            fields = {**body, "earlier_id" if has_id else "message_id": automatic_id}
            answer = await self._dispatch(self._client.send_request(self._gid, "message", fields))
            is_repeat = bool(answer.get("has_earlier_id")) if has_id else not answer.get("is_new")
            equal.automatic_ids += has_id and is_repeat
        if is_repeat and caller.may_lose_message:
            self._execution.fail(_sent_again_error(caller, self._gid, body["name"]))

    def _request_result(self, parent: str) -> Awaitable[Answer]:
        return self._dispatch(self._client.send_read(self._gid, {"do": "result", "parent": parent}))

    async def _wait_for_outcome(self, caller: Caller, send_request: Callable[[], Awaitable[Answer]]) -> Ended:
        with self._children.awaiting(self._gid if self._is_same_cluster else ""):
            while (answer := await send_request())["is"] != "ended":
                if answer.get("trouble"):
                    raise NeedsAttention(self._gid, answer["trouble"])
                self._flag_attention("")
                if self._is_same_cluster:
                    self._children.report_wait(self._gid, _begin_awaiting_step(caller))
                if ended := await caller.wait_for_child(self._dispatch(self._client.wait(self._gid))):
                    return ended
        return Ended.of(answer)

    def _dispatch[Value](self, request: Coroutine[Any, Any, Value]) -> Awaitable[Value]:
        return _run_on_loop(self._client_loop, request)


def _sent_again_error(caller: Attempts, gid: str, name: str) -> Held:
    step, sender = caller.operation.entry, caller.execution.gid
    return Held(
        _SENT_AGAIN.format(
            id=step.id,
            step=redact(step.undo if caller.is_undo else step.name),
            name=name,
            gid=gid,
            accept=tx_command("accept", sender, options="--reason TEXT"),
            release=tx_command("release", sender, options="--reason TEXT"),
        )
    )


def _compensates_unfinished_step(caller: Caller) -> bool:
    if not (isinstance(caller, Attempts) and caller.is_undo):
        return False
    _, outcome = caller.execution.replay.outcomes.get(caller.operation.id, (0, None))
    return outcome is None or outcome.kind != "done"


def _begin_awaiting_step(caller: Caller) -> str:
    """If the caller is a step that only awaits a workflow, record its start and return its id, or else ""."""
    if not (isinstance(caller, Attempts) and caller.is_plain_call):
        return ""
    caller.execution.replay.record_start(caller.operation)
    return caller.operation.id


async def _send_request(request: Request, caller: Caller) -> Ended | None:
    return await request(caller)


def _run_on_loop[Value](
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Value]
) -> Awaitable[Value]:
    """Run a coroutine on `loop`. A step in a thread may use a client on a loop other than its workflow's."""
    if loop is asyncio.get_running_loop():
        return coroutine
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, loop))
