"""A gevent service starts workflows through its outbox and directly. Each has a step that fails once."""

from gevent import monkey

monkey.patch_all()
# ruff: noqa: E402

from contextlib import closing

import gevent

from quorumlog import SyncWorkflowClient, SyncWorkflows, outbox
from tests.compatibility.replays.applications._shop import connect, until

flows, client, attempts = SyncWorkflows("mailer"), SyncWorkflowClient("mailer"), []


def send(name):
    attempts.append(name)
    if attempts.count(name) == 1:
        raise ConnectionError("the mail server is down")


@flows.workflow
def welcome(run, name):
    run.step(send, name)
    return f"{name} says {run.event('reply')}"


def sign_up(name):
    client.start("welcome", name, name)
    client.send(name, "reply", "yes")
    return client.result(name)


outbox.create_table(connect)
with closing(connect()) as connection, connection:
    client.start_in_transaction(connection, "welcome", "ann", "ann")
with flows, outbox.Relay(connect, poll_s=0.05):
    until(lambda: attempts)
    greenlets = [gevent.spawn(sign_up, name) for name in ("ann", "bob")]
    print([greenlet.get() for greenlet in greenlets], sorted(attempts))
