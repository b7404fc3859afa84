"""The blocking form of `WorkflowClient`, for programs without asyncio."""

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Self, overload

from ..acks import Ack
from ..tls import File
from .calls.service_client import Status, WorkflowPage
from .client import Transactional, Typed, WorkflowClient
from .runtime import background


class SyncWorkflowClient(Transactional):
    """Starts, awaits, signals and cancels the workflows of a service, in a program without asyncio.

    This is `WorkflowClient` without `await`; see `help(WorkflowClient)` for details. A client is thread-safe
    and may be created before a server forks. Its methods raise RuntimeError inside a running event loop,
    which they would block.
    """

    def __init__(
        self,
        name: str,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        cacert: File = None,
        cert: File = None,
        key: File = None,
    ) -> None:
        """Create a client that connects on first use. See `WorkflowClient` for the arguments."""
        self.name = name
        self._create = partial(WorkflowClient, name, urls, token=token, cacert=cacert, cert=cert, key=key)
        self._reset()
        background.after_fork(self._reset)

    def _reset(self) -> None:
        self._client = self._create()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        _call(self._client.close)

    @overload
    def start(self, workflow: str, gid: str, /, *args: Any, **kwargs: Any) -> Ack: ...
    @overload
    def start[**Parameters](
        self,
        workflow: Typed[Parameters, Any],
        gid: str,
        /,
        *args: Parameters.args,
        **kwargs: Parameters.kwargs,
    ) -> Ack: ...
    @overload
    def start(
        self, workflow: Typed[..., Any], gid: str, /, *args: Any, fingerprint: str | None, **kwargs: Any
    ) -> Ack: ...
    @overload
    def start(
        self, workflow: Typed[..., Any], gid: str, /, *args: Any, tags: Sequence[str], **kwargs: Any
    ) -> Ack: ...
    def start(self, workflow: Any, gid: str, /, *args: Any, **kwargs: Any) -> Ack:
        """Start the workflow with this id unless it exists, and return once the coordinator has stored it."""
        return _call(lambda: self._client.start(workflow, gid, *args, **kwargs))

    @overload
    def run(self, workflow: str, gid: str, /, *args: Any, **kwargs: Any) -> Any: ...
    @overload
    def run[**Parameters, Result](
        self,
        workflow: Typed[Parameters, Result],
        gid: str,
        /,
        *args: Parameters.args,
        **kwargs: Parameters.kwargs,
    ) -> Result: ...
    @overload
    def run[Result](
        self, workflow: Typed[..., Result], gid: str, /, *args: Any, fingerprint: str | None, **kwargs: Any
    ) -> Result: ...
    @overload
    def run[Result](
        self, workflow: Typed[..., Result], gid: str, /, *args: Any, tags: Sequence[str], **kwargs: Any
    ) -> Result: ...
    def run(self, workflow: Any, gid: str, /, *args: Any, **kwargs: Any) -> Any:
        """Start a workflow like `start`, wait for it, and return its result."""
        return _call(lambda: self._client.run(workflow, gid, *args, **kwargs), awaits_workflow=True)

    @overload
    def result[Result](
        self, gid: str, *, returns: type[Result], timeout_s: float | None = None
    ) -> Result: ...
    @overload
    def result(self, gid: str, *, returns: Any = ..., timeout_s: float | None = None) -> Any: ...
    def result(self, gid: str, *, returns: Any = Any, timeout_s: float | None = None) -> Any:
        """Wait for a workflow to finish, and return its result.

        Raises TimeoutError after `timeout_s`, if given. The workflow keeps running.
        """
        if timeout_s is None:
            return _call(lambda: self._client.result(gid, returns=returns), awaits_workflow=True)
        if not timeout_s > 0:
            raise ValueError("timeout_s must be a positive number of seconds; use `status` to avoid waiting")
        background.check_no_loop()
        future = background.submit(self._client.result(gid, returns=returns))
        try:
            return background.result(future, timeout_s)
        except TimeoutError:
            raise TimeoutError(f"no result of workflow {gid} within {timeout_s} s") from None

    def status(self, gid: str) -> Status:
        """Return "running", "needs attention", "succeeded", "rolled back" or "stopped", without waiting."""
        return _call(lambda: self._client.status(gid))

    def list(
        self, *, status: str = "", function: str = "", tag: str = "", limit: int = 100, cursor: str = ""
    ) -> WorkflowPage:
        """Return a page of the service's workflows that meet all the given conditions, newest first."""
        filters = {"status": status, "function": function, "tag": tag}
        return _call(lambda: self._client.list(**filters, limit=limit, cursor=cursor))

    def progress(self, gid: str, *, returns: Any = Any) -> Any:
        """Return the latest value of `set_progress`, converted to `returns`; None if there is none."""
        return _call(lambda: self._client.progress(gid, returns=returns))

    def send_message(self, gid: str, name: str, value: Any = None, *, message_id: str | None = None) -> Ack:
        """Send a message, which the workflow reads with `receive`. `message_id` makes this idempotent."""
        return _call(lambda: self._client.send_message(gid, name, value, message_id=message_id))

    def send(self, gid: str, event: str, value: Any = None) -> Ack:
        """Send an event, which the workflow reads with `event`. This is idempotent."""
        return _call(lambda: self._client.send(gid, event, value))

    def cancel(self, gid: str, reason: str = "") -> Ack:
        """Request the rollback of a workflow, without waiting for it to complete."""
        return _call(lambda: self._client.cancel(gid, reason))


def _call[Result](
    request: Callable[[], Coroutine[Any, Any, Result]], *, awaits_workflow: bool = False
) -> Result:
    background.check_no_loop()
    return background.call(request(), awaits_workflow=awaits_workflow)
