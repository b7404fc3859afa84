"""A Django site for `gunicorn -k gevent`, which creates every blocking client at import.

SHOP is its configuration, as JSON. With `--preload`, gunicorn imports this module, forks, and then patches.
"""

import json
import os

SHOP = json.loads(os.environ["SHOP"])
if SHOP["patches_itself"]:
    from gevent import monkey

    monkey.patch_all()

# ruff: noqa: E402 - gevent may patch first
import sqlite3
import threading
from contextlib import closing
from functools import partial

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path

from kvstore.client import SyncClient
from quorumlog import Saga, SyncCoordinator, SyncRun, SyncWorkflowClient, SyncWorkflows, outbox

DATABASE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(
    DATABASES={"default": DATABASE}, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], LOGGING_CONFIG=None
)
application = get_wsgi_application()

NAME, URL = SHOP["name"], SHOP["url"]
new_store = partial(SyncClient, SHOP["store"], cacert=SHOP["cacert"])
store, coordinator = new_store(), SyncCoordinator()
flows, client = SyncWorkflows(NAME), SyncWorkflowClient(NAME)
arrived: list[str] = []
deliveries: dict[str, threading.Event] = {}


def query() -> int:
    """Query the database, which Django refuses inside an event loop."""
    # If Django is imported before the patch, all greenlets share `django.db.connection`, and it rejects them.
    with closing(connections.create_connection("default")) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        return cursor.fetchone()[0]


def reserve(gid: str) -> str:
    store.put(f"{gid}/reserved", str(query()))
    return gid


@flows.workflow
def checkout(run: SyncRun, gid: str) -> str:
    return f"{run.step(reserve, gid)} {run.event('paid')}"


def use_store(gid: str) -> object:
    with store.lock(f"{NAME}/lock"):
        store.transact(lambda transaction: transaction.put(gid, str(query())))
    with new_store() as own:
        return [pair.value.decode() for page in own.range_pages(gid) for pair in page]


def use_worker(gid: str) -> object:
    checkout.start(gid, gid)
    client.send(gid, "paid", "paid")
    return checkout.result(gid) == f"{gid} paid"


def use_client(gid: str) -> object:
    client.start("checkout", gid, gid)
    checkout.send(gid, "paid", "paid")
    return client.result(gid) == f"{gid} paid"


def use_coordinator(gid: str) -> object:
    delivered = deliveries[gid] = threading.Event()
    coordinator.run(Saga(gid=gid).step(f"{URL}/deliver/{gid}"))
    return delivered.is_set()


def use_relay(gid: str) -> object:
    connect, delivered = partial(sqlite3.connect, f"{gid}.db"), deliveries.setdefault(gid, threading.Event())
    outbox.create_table(connect)
    with closing(connect()) as database, database:
        outbox.add(database, f"{URL}/deliver/{gid}", {})
    with outbox.Relay(connect):
        return delivered.wait()


USES = {use.__name__: use for use in (use_store, use_worker, use_client, use_coordinator, use_relay)}


def together(request: HttpRequest, count: int, use: str, gid: str) -> HttpResponse:
    """Use a client once `count` requests have arrived, so that they are all the first."""
    started = deliveries.setdefault("all requests", threading.Event())
    arrived.append(gid)
    if len(arrived) == count:
        started.set()
    started.wait()
    return JsonResponse([USES[use](gid), query()], safe=False)


def deliver(request: HttpRequest, gid: str) -> HttpResponse:
    deliveries[gid].set()
    return HttpResponse()


urlpatterns = [path("deliver/<gid>", deliver), path("<int:count>/<use>/<gid>", together)]

if SHOP["is_used_at_import"]:
    use_store(f"{NAME}-store")
    use_worker(f"{NAME}-worker")
    coordinator.find(NAME)
    flows.close()  # or the master would claim workflows too
