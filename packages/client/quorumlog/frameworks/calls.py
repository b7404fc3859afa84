"""Framework-independent request handling for participants, check-backs and reservations.

This module also detects decorators in the wrong order:

    @flask_participant(connect)
    @app.post("/take")
    def take(cursor, count): ...

Here Flask would call the undecorated function without a cursor, and the mistake would go unnoticed until the
first request. The participant decorator therefore checks whether an app or router already routes to it.

View decorators such as `login_required` also belong above the participant decorator. Below it they become
part of the work, which the barrier skips for duplicates, null compensations and XA decisions. Other
decorators, such as `transaction.atomic`, are meant to be part of the work, so only recognized view decorators
are reported. One that takes the request or comes from an authentication package is an error. A service's own
Flask decorator can only be detected heuristically, so it triggers a warning.
"""

import inspect
import sys
import warnings
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from types import CellType, FunctionType
from typing import Any, Final

from .._protocol import missing_records
from .._protocol.missing_records import IfNoRecord
from .._protocol.signing import (
    Secrets,
    configured_keys,
    needs_verification,
    verify_call,
    with_header_parameters,
)
from ..databases import Source, check_source
from ..databases.scopes import application_context
from ..errors import NotVerified, Refused, find_refusals
from ..io import BlockingIo, LoopIo, run
from ..reservations import Column
from ..responses import (
    Participant,
    Response,
    answer_call,
    answer_check_back,
    answer_reservation,
    unauthorized,
)
from ..values import result_type
from .parameters import Function, Roles

type Responder = Callable[[Call, Source], Any]
"""Returns the `Response` to a call, or an awaitable of it."""

_ROUTE_LISTERS: Final[Mapping[tuple[str, str], Callable[[Any], Iterable[Any]]]] = {
    ("flask", "Flask"): lambda app: app.view_functions.values(),
    ("flask", "Blueprint"): lambda blueprint: (
        cell.cell_contents
        for register in blueprint.deferred_functions
        for cell in register.__closure__ or ()
        if cell != CellType()  # skip empty cells
    ),
    ("starlette.applications", "Starlette"): lambda app: _attributes(app.routes, "endpoint"),
    ("starlette.routing", "Router"): lambda router: _attributes(router.routes, "endpoint"),
    ("aiohttp.web", "RouteTableDef"): lambda table: _attributes(table, "handler"),
}
"""Maps the module and name of each route container class to a function that lists its handlers."""

_GUARD_PACKAGES: Final = frozenset(
    {"aiohttp_security", "flask_httpauth", "flask_jwt_extended", "flask_login", "slowapi", "starlette"}
)
"""Packages that provide view decorators whose wrappers do not take `request` first."""
_REJECTIONS: Final = ("abort", "redirect", "Forbidden", "Unauthorized", 401, 403, 429)
"""Names and constants that suggest that a Flask decorator rejects requests."""


@dataclass
class Call:
    """A framework-independent view of one request from the coordinator or an initiator."""

    query: Mapping[str, Any]
    body: bytes
    head: Callable[[], tuple[str, str, str, Mapping[str, str]]]
    """Returns the method, the decoded path, the root path and the headers, for signature checks."""
    bind: Callable[[Function], tuple[Roles, dict[str, Any]]] = lambda function: function.bind({})
    """Returns the roles of a function's parameters, and the values that the framework supplies."""
    read_exception: Callable[[Exception], tuple[int, str] | None] = lambda error: None
    """Returns the status and text of a framework HTTP exception, or None for any other exception."""
    attempt: Callable[[], AbstractContextManager[None]] = nullcontext
    """Wraps each run of the function, which is rerun after a transaction conflict."""
    is_committed: bool = field(default=False, init=False)
    """Whether this call ran the function and committed its changes."""
    _refusal: BaseException | None = field(default=None, init=False)

    def respond(self, responder: Responder, connect: Source, secrets: Secrets) -> Response:
        """Answer the call in this thread."""
        if rejection := self._verify(secrets):
            return rejection
        return self._reraise_refusal(run(BlockingIo().call(lambda: responder(self, connect))))

    async def respond_on_loop(self, responder: Responder, connect: Source, secrets: Secrets) -> Response:
        """Answer the call in a thread, so that the event loop does not block.

        An XA decision gets its own thread, since all pooled threads may be waiting for its locks.
        """
        if rejection := self._verify(secrets):
            return rejection
        threads = ThreadPoolExecutor(1) if self.query.get("op") in ("commit", "rollback") else None

        def answer_in_thread() -> Any:
            with application_context():
                return responder(self, connect)

        return self._reraise_refusal(await LoopIo().call(answer_in_thread, threads))

    def run(self, function: Function, connect: Source, if_no_record: IfNoRecord) -> Any:
        """Run a participant's function behind the barrier. Return the `Response`, or an awaitable of it."""
        roles, named = self.bind(function)

        async def finish(start: Callable[[], Awaitable[Any]]) -> Any:
            with self._translating_errors():
                return await start()

        def work(handle: Any, payload: Any) -> Any:
            if inspect.iscoroutinefunction(function.work):
                return finish(lambda: function.call(roles, handle, payload, named))
            with self._translating_errors():
                result = function.call(roles, handle, payload, named)
            return finish(lambda: result) if inspect.isawaitable(result) else result

        payload_type = Any if roles.payload is None else function.type_of(roles.payload)
        work.__annotations__ = {"payload": payload_type, "return": result_type(function.work)}
        return answer_call(
            connect, work, self.query, self.body, if_no_record=if_no_record, on_commit=self._mark_committed
        )

    def _verify(self, secrets: Secrets) -> Response | None:
        """Verify the call if this service has a secret. Return the response if that fails."""
        method, path, root_path, headers = self.head()
        if needs_verification(self.query, secrets):
            try:
                self.query = verify_call(
                    method, path, self.query, headers, self.body, signing_secret=secrets, root_path=root_path
                )
            except NotVerified as error:
                return unauthorized(error)
        else:  # a sender that signs still puts some parameters in a header
            self.query = with_header_parameters(self.query, headers)
        return None

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Prevent an HTTP exception from reporting an outcome that the barrier did not record."""
        self._refusal = None
        try:
            with self.attempt():
                yield
        except Exception as raised:
            error = next(iter(find_refusals(raised, lambda each: self._read(each)[0] == 409)), raised)
            status, text = self._read(error)
            if status == 409:
                self._refusal = error
                raise Refused(text) from error
            if error is not raised:
                raise error from raised
            if 200 <= status < 300:
                raise RuntimeError(
                    f"the participant raised an exception with success status {status}, but any exception"
                    " rolls back its work. Return the result instead"
                ) from error
            raise

    def _read(self, error: BaseException) -> tuple[int, str]:
        """Return the HTTP status and the text that an exception stands for."""
        return (self.read_exception(error) if isinstance(error, Exception) else None) or (500, "")

    def _mark_committed(self) -> None:
        self.is_committed = True

    def _reraise_refusal(self, response: Response) -> Response:
        if response.status == 409 and self._refusal is not None:
            raise self._refusal  # now that it is recorded, let the framework render it as usual
        return response


def participant[View: Callable[..., Any]](
    connect: Source,
    secrets: Secrets,
    if_no_record: IfNoRecord,
    adapt: Callable[[Responder, Source, Secrets, Function], View],
) -> Callable[[Participant], View]:
    """Return a participant decorator. `adapt` builds the framework's view."""
    check_settings(connect, secrets, if_no_record)

    def decorate(work: Participant) -> View:
        caller = sys._getframe(1)
        check_order(work, {**caller.f_globals, **caller.f_locals})
        function = Function(work, caller.f_locals)
        view = adapt(
            lambda call, connect: call.run(function, connect, if_no_record), connect, secrets, function
        )
        copy_names(work, view)
        if inspect.isfunction(work):  # some decorators only set an attribute, as `login_not_required` does
            for name in vars(work).keys() - vars(view).keys() - {"__wrapped__", "__signature__"}:
                setattr(view, name, getattr(work, name))
        return view

    return decorate


def copy_names(work: Participant, view: Callable[..., Any]) -> None:
    """Name a view after its function. `functools.wraps` would also expose its signature."""
    for name in ("__module__", "__name__", "__qualname__", "__doc__"):
        setattr(view, name, getattr(work, name, None) or getattr(view, name))


def check_back[View: Callable[..., Any]](
    connect: Source, secrets: Secrets, adapt: Callable[[Responder, Source, Secrets], View]
) -> View:
    check_settings(connect, secrets)
    view = adapt(lambda call, connect: answer_check_back(connect, call.query), connect, secrets)
    view.__name__ = view.__qualname__ = "check_back"
    return view


def reservations[View: Callable[..., Any]](
    connect: Source, column: Column, secrets: Secrets, adapt: Callable[[Responder, Source, Secrets], View]
) -> View:
    check_settings(connect, secrets)
    view = adapt(
        lambda call, connect: answer_reservation(connect, column, call.query, call.body), connect, secrets
    )
    view.__name__ = view.__qualname__ = column.name  # Flask needs a unique name per view
    return view


def check_settings(connect: Source, secrets: Secrets, if_no_record: IfNoRecord = "ask") -> None:
    """Report an invalid setting at startup rather than on the first call."""
    missing_records.check(if_no_record)
    check_source(connect)
    configured_keys(secrets)


def check_order(work: Callable[..., Any], scope: Mapping[str, Any]) -> None:
    """Raise TypeError if `work` is already a view. `scope` holds the variables at the decoration site."""
    _check_no_route(work, scope)
    for wrapper in _wrappers(work):
        module = wrapper.__globals__.get("__name__", "")
        takes_request = wrapper.__code__.co_varnames[: wrapper.__code__.co_argcount][:1] == ("request",)
        is_harmless = module == "django.views.decorators.csrf"  # `csrf_exempt`; the view is exempt anyway
        if (takes_request and not is_harmless) or module.partition(".")[0] in _GUARD_PACKAGES:
            raise TypeError(_misplaced_message(wrapper))


def warn_about_guards(work: Callable[..., Any]) -> None:
    """Warn if a decorator of `work` rejects requests. For Flask, only its bytecode reveals this."""
    for wrapper in _wrappers(work):
        code = wrapper.__code__
        constants = [
            part for const in code.co_consts for part in (const if type(const) is tuple else [const])
        ]
        if any(item in _REJECTIONS for item in (*code.co_names, *constants)):
            warnings.warn(_misplaced_message(wrapper), stacklevel=4)


def _wrappers(work: Any) -> Iterator[FunctionType]:
    """Yield the decorator wrappers around a function, whether or not they use `functools.wraps`."""
    while work is not None:
        inner = getattr(work, "__wrapped__", None)
        if isinstance(work, FunctionType) and (inner or work.__code__.co_flags & inspect.CO_VARARGS):
            yield work
        work = inner


def _misplaced_message(wrapper: FunctionType) -> str:
    decorator = f"{wrapper.__globals__.get('__name__')}.{wrapper.__code__.co_qualname.partition('.')[0]}"
    return (
        f"{wrapper.__name__} uses the view decorator {decorator}: move it above the participant decorator,"
        " or it will not run for every request"
    )


def _check_no_route(work: Callable[..., Any], scope: Mapping[str, Any]) -> None:
    """Raise TypeError if an app or router in `scope` already routes to the undecorated `work`."""
    kinds = [
        (getattr(sys.modules[module], name), functions)
        for (module, name), functions in _ROUTE_LISTERS.items()
        if module in sys.modules
    ]
    for name, value in scope.items():
        for kind, functions in kinds:
            # Not isinstance: that reads `__class__`, which would initialize lazy proxies.
            if issubclass(type(value), kind) and any(function is work for function in functions(value)):
                raise TypeError(
                    f"the route points to the undecorated {work.__name__}: move @{name}.post(...) above the"
                    " participant decorator"
                )


def _attributes(routes: Iterable[Any], name: str) -> Iterable[Any]:
    return (getattr(route, name, None) for route in routes)
