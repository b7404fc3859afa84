"""Distributed transactions for Python services: begin them, and take part in them.

* To begin one, pass a `Saga`, a `Tcc`, an `Xa` or a `Message` to a `Coordinator`.
* To take part, decorate a request handler with `flask_participant`, or the same for aiohttp, Django or
  FastAPI. It runs behind a `Barrier`, which makes it idempotent. It raises `Refused` to reject the work.
* With a secret in QUORUMLOG_SIGNING_SECRET, the library signs its calls and verifies those that it gets.
  `sign_call` and `verify_call` do the same for your own code.
* `Workflows` runs durable functions, which resume after a crash. `WorkflowClient` starts them from elsewhere.
* `quorumlog.outbox` is a transactional outbox, and `quorumlog.reservations` has ready-made TCC participants.
* `quorumlog.tables` has the DDL of the library's tables, for your migrations.
* `quorumlog.testing` crashes your workflows and sagas at every point, and tests deploys of workflows.

`quorumlog.errors` explains the exceptions.
"""

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

from . import outbox, reservations, tables
from .acks import Ack
from .barrier import Barrier, create_table, forget
from .errors import (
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
from .frameworks import (
    aiohttp_check_back,
    aiohttp_participant,
    aiohttp_reservations,
    django_check_back,
    django_participant,
    django_reservations,
    fastapi_check_back,
    fastapi_participant,
    fastapi_reservations,
    flask_check_back,
    flask_participant,
    flask_reservations,
)
from .initiator import Coordinator, Found, SyncCoordinator, run_sync
from .outcomes import Outcome, outcomes
from .responses import Response, answer_call, answer_check_back
from .signing import sign_call, verify_call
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
    "outbox",
    "outcomes",
    "reservations",
    "run_sync",
    "sign_call",
    "tables",
    "verify_call",
    "xa_branch",
]

if TYPE_CHECKING:
    from . import testing as testing
else:

    def __getattr__(name: str) -> ModuleType:
        """Import `quorumlog.testing` on first use, since only tests need it."""
        if name != "testing":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module(".testing", __name__)
