"""Blocking workflows in programs that use Flask or Django, with a real coordinator."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import closing
from contextvars import ContextVar
from pathlib import Path

import flask
import pytest
from django.utils import timezone, translation

from quorumlog import Refused, Retry, RolledBack, SyncRun, SyncWorkflows
from quorumlog.workflows.runtime.environment import StepThreads
from tests.library.web import set_up_django

ONCE = Retry(attempts=1)


@pytest.mark.slow
def test_a_step_has_the_language_and_the_time_zone_of_its_call(url: str) -> None:
    set_up_django()
    flows = SyncWorkflows("languages", url)

    def look() -> str:
        return f"{translation.get_language()} {timezone.get_current_timezone_name()}"

    async def look_async() -> str:
        return look()

    @flows.workflow
    def greet(run: SyncRun) -> list[str]:
        with translation.override("nb"), timezone.override("Europe/Oslo"):
            seen = [run.step(look), run.step(look_async), *run.gather(lambda run: run.step(look))]
        return [*seen, run.step(look)]

    with flows:
        assert greet.run("1") == [*["nb Europe/Oslo"] * 3, look()]


def application_name() -> str:
    return flask.current_app.name


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_opened_at_startup", [False, True])
def test_a_workflow_has_the_application_of_its_view_and_nothing_of_a_request(
    url: str, is_opened_at_startup: bool
) -> None:
    flows, user = SyncWorkflows("flask", url), ContextVar("user", default=None)

    def look() -> list[object]:
        return [application_name(), flask.has_request_context(), flask.g.get("user"), user.get()]

    @flows.workflow
    def order(run: SyncRun) -> list[list[object]]:
        return [look(), run.step(look, retry=ONCE), *run.gather(lambda run: run.step(look, retry=ONCE))]

    with closing(flows.open() if is_opened_at_startup else flows):
        for name in ("shop", "admin"):
            with flask.Flask(name).test_request_context():
                flask.g.user = "ada"
                user.set("ada")
                assert order.run(f"{name}-{is_opened_at_startup}") == [[name, False, None, None]] * 3


def test_each_step_and_undo_has_an_application_context_that_is_torn_down(url: str) -> None:
    flows, app, closed = SyncWorkflows("teardown", url), flask.Flask("shop"), []

    @app.teardown_appcontext
    def close(_: object) -> None:
        if "connection" in flask.g:
            closed.append((flask.g.connection, flask.g.get("tenant")))
            raise OSError("this must not fail the step")

    def connect(name: str) -> None:
        assert "connection" not in flask.g
        flask.g.connection = f"{name} of {flask.g.tenant}"

    @flows.workflow
    def order(run: SyncRun) -> None:
        flask.g.tenant = "acme"
        run.step(connect, "first", undo=lambda _: connect("undo"), retry=ONCE)
        run.step(connect, "second", retry=ONCE)
        raise Refused("sold out")

    with closing(flows), app.app_context(), pytest.raises(RolledBack, match="sold out"):
        order.run("torn-down")
    assert closed == [(f"{name} of acme", None) for name in ("first", "second", "undo")]


def test_a_branch_that_blocks_on_a_future_loses_against_a_timer(url: str) -> None:
    flows = SyncWorkflows("future", url)

    @flows.workflow
    def pack(run: SyncRun) -> None:
        run.event("never")

    def packing(run: SyncRun) -> None:
        packed = pack.submit("packing")
        run.now()
        order.send(run.id, "blocks")
        packed.result()

    @flows.workflow
    def order(run: SyncRun) -> int:
        return next(run.as_finished(packing, lambda run: (run.event("blocks"), run.sleep(0))))[0]

    with flows:
        assert order.submit("blocked").result(timeout=60) == 1


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("max_age_s", "is_broken", "is_kept"), [(None, 0, 1), (None, 1, 0), (0, 0, 0)])
def test_a_step_keeps_a_connection_of_django_only_if_a_request_would(
    tmp_path: Path, monkeypatch, max_age_s: int | None, is_broken: bool, is_kept: bool
) -> None:
    from django.db import connections

    connection, threads = set_up_django(tmp_path / "shop.db"), StepThreads()
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", max_age_s)
    monkeypatch.setattr(type(connections["default"]), "is_usable", lambda _: not is_broken)

    def step():
        connection.ensure_connection()
        connection.errors_occurred = True
        return connections["default"]

    assert (asyncio.run(threads.call(step)).connection is not None) == is_kept


PROGRAM = """
import os, threading, quorumlog

class Workflows(quorumlog.SyncWorkflows):
    def close(self):
        super().close()
        print("closed", flush=True)

if os.environ.keys() & {{"RUN_MAIN", "WERKZEUG_RUN_MAIN"}}:
    threading.Event().wait()
Workflows("reloaded", {url!r}).open()
"""
SERVERS = {
    "flask": "import flask; flask.Flask('shop').run('127.0.0.1', 0, use_reloader=True)",
    "django": (
        "import django.conf; django.conf.settings.configure(DEBUG=True); django.setup();"
        "from django.core.management import call_command; call_command('runserver', '127.0.0.1:0')"
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_the_process_of_a_reloader_stops_its_worker(url: str, tmp_path: Path, server: str) -> None:
    (path := tmp_path / "app.py").write_text(PROGRAM.format(url=url) + SERVERS[server])
    with subprocess.Popen(
        [sys.executable, path],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output = [*iter(lambda: process.stdout.readline() or "closed\n", "closed\n")]
            assert process.poll() is None, output
        finally:
            os.killpg(process.pid, signal.SIGKILL)
    assert "only runs the reloader" in "".join(output)
