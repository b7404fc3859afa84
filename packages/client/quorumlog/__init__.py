"""Distributed transactions for Python services, as initiator or participant.

* To start a transaction, pass a `Saga`, a `Tcc`, an `Xa` or a `Message` to a `Coordinator`.
* To participate, decorate a request handler with `flask_participant` or its equivalent for aiohttp, Django,
  FastAPI or grpcio. A `Barrier` makes the handler idempotent. Raise `Refused` to reject the work.
* If QUORUMLOG_SIGNING_SECRET is set, the library signs outgoing calls and verifies incoming calls.
  `sign_call` and `verify_call` do the same for your own code.
* `Workflows` runs durable functions, which resume after a crash. `WorkflowClient` starts them from elsewhere.
* `quorumlog.outbox` is a transactional outbox, and `quorumlog.reservations` provides TCC participants.
* `quorumlog.tables` provides the DDL for the library's tables, for your migrations.
* `quorumlog.testing` crashes your workflows and sagas at every point, and tests deploys of workflows.

`quorumlog.errors` explains the exceptions.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from . import outbox, reservations, tables
    from . import testing as testing
    from ._protocol.signing import sign_call, verify_call
    from .acks import Ack
    from .barrier import Barrier, create_table, forget
    from .errors import (
        AlreadyCommitted,
        NeedsAttention,
        NotVerified,
        OutcomeUnknown,
        PolicyUnmet,
        Refused,
        Rejected,
        RolledBack,
        RollingBack,
        StepFailed,
        Stopped,
        TransactionError,
        Unavailable,
        WorkflowNotFound,
    )
    from .frameworks.aiohttp import aiohttp_check_back, aiohttp_participant, aiohttp_reservations
    from .frameworks.django import django_check_back, django_participant, django_reservations
    from .frameworks.fastapi import fastapi_check_back, fastapi_participant, fastapi_reservations
    from .frameworks.flask import flask_check_back, flask_participant, flask_reservations
    from .frameworks.grpc import grpc_check_back, grpc_participant, grpc_signature_interceptor, grpc_stop
    from .initiator import Coordinator, Found, SyncCoordinator, run_sync
    from .outcomes import Outcome, outcomes
    from .responses import Response, answer_call, answer_check_back
    from .transactions import Message, Saga, Tcc, Xa
    from .values import from_json
    from .workflows import (
        Retry,
        Run,
        Schedule,
        SyncRun,
        SyncWorkflow,
        SyncWorkflowClient,
        SyncWorkflows,
        Workflow,
        WorkflowClient,
        Workflows,
    )
    from .xa import xa_branch

__all__ = [
    "Ack",
    "AlreadyCommitted",
    "Barrier",
    "Coordinator",
    "Found",
    "Message",
    "NeedsAttention",
    "NotVerified",
    "Outcome",
    "OutcomeUnknown",
    "PolicyUnmet",
    "Refused",
    "Rejected",
    "Response",
    "Retry",
    "RolledBack",
    "RollingBack",
    "Run",
    "Saga",
    "Schedule",
    "StepFailed",
    "Stopped",
    "SyncCoordinator",
    "SyncRun",
    "SyncWorkflow",
    "SyncWorkflowClient",
    "SyncWorkflows",
    "Tcc",
    "TransactionError",
    "Unavailable",
    "Workflow",
    "WorkflowClient",
    "WorkflowNotFound",
    "Workflows",
    "Xa",
    "aiohttp_check_back",
    "aiohttp_participant",
    "aiohttp_reservations",
    "answer_call",
    "answer_check_back",
    "create_table",
    "django_check_back",
    "django_participant",
    "django_reservations",
    "fastapi_check_back",
    "fastapi_participant",
    "fastapi_reservations",
    "flask_check_back",
    "flask_participant",
    "flask_reservations",
    "forget",
    "from_json",
    "grpc_check_back",
    "grpc_participant",
    "grpc_signature_interceptor",
    "grpc_stop",
    "outbox",
    "outcomes",
    "reservations",
    "run_sync",
    "sign_call",
    "tables",
    "verify_call",
    "xa_branch",
]

if not TYPE_CHECKING:
    _PROVIDERS = [
        ".errors",
        ".acks",
        "._protocol.signing",
        ".transactions",
        ".outcomes",
        ".barrier",
        ".responses",
        ".xa",
        ".initiator",
        ".values",
        *(f".frameworks.{name}" for name in ("aiohttp", "django", "fastapi", "flask", "grpc")),
        ".workflows",
    ]
    """The modules that define the names above, cheapest to import first."""

    class _Package(ModuleType):
        """Imports names and submodules on first use, since the server needs only `_protocol`."""

        def __getattr__(self, name: str) -> object:
            if (
                name != "outcomes"
                and name.isidentifier()
                and name[0] != "_"
                and find_spec(f"{__name__}.{name}")
            ):
                return import_module(f"{__name__}.{name}")
            if name not in __all__:
                raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
            providers = (import_module(provider, __name__) for provider in _PROVIDERS)
            value = globals()[name] = next(getattr(each, name) for each in providers if hasattr(each, name))
            return value

        def __setattr__(self, name: str, value: object) -> None:
            """Keep an import of the `outcomes` module from shadowing the function of the same name."""
            if not (name == "outcomes" and isinstance(value, ModuleType)):
                super().__setattr__(name, value)

        def __dir__(self) -> list[str]:
            return sorted({*globals(), *__all__})

    sys.modules[__name__].__class__ = _Package
