"""The limits in docs/reference/limits.md are those of the code."""

from __future__ import annotations

import re

from coordinator import coordinator, payloads, runtime, schedules
from coordinator.api import bodies, dtm, dtm_admin, server
from coordinator.participants import client
from coordinator.storage import records, topics
from coordinator.storage.workflows import OUTCOMES_BYTES_MAX, OUTCOMES_MAX
from coordinator.workflows import heartbeats, quotas, requests
from quorumlog._protocol import limits, machine
from quorumlog.workflows import branches, children, execution
from tests.support import ROOT

LIMITS = {
    "connections to one node": [server.CONNECTIONS_MAX],
    "the body of a request": [bodies.REQUEST_BYTES_MAX],
    "the bodies of all requests in flight at one node": [server.BODIES_BYTES_MAX],
    "requests that wait for a result at one node": [dtm.WAITS_MAX],
    "unfinished transactions and workflows that are not suspended": [runtime.UNFINISHED_MAX],
    "suspended workflows": [runtime.SUSPENDED_MAX],
    "the id of a transaction": [limits.GID_CHARACTERS_MAX],
    "steps of one transaction": [bodies.STEPS_MAX],
    "branches of one TCC or XA transaction": [coordinator.BRANCHES_MAX, coordinator.PAYLOADS_CHARS_MAX],
    "a URL": [bodies.URL_CHARACTERS_MAX],
    "headers of a transaction": [bodies.HEADERS_MAX],
    "tags of a transaction": [bodies.TAGS_MAX, bodies.TAG_CHARACTERS_MAX],
    "a response of a participant": [client.ANSWER_BYTES_MAX],
    "results of earlier steps in one payload": [payloads.RESULTS_BYTES_MAX],
    "attempts in a timeline": [records.ATTEMPTS_KEPT_FIRST, records.ATTEMPTS_KEPT_LAST],
    "topics": [topics.TOPICS_MAX],
    "subscribers of one topic": [topics.URLS_MAX],
    "the name of a topic": [dtm_admin.TOPIC_CHARACTERS_MAX],
    "the remark of a subscriber": [dtm_admin.REMARK_CHARACTERS_MAX],
    "services with a worker, an unfinished workflow or a schedule": [quotas.SERVICES_MAX],
    "the name of a service, a function or a schedule": [limits.NAME_CHARACTERS_MAX],
    "running workers of one service": [quotas.WORKERS_MAX],
    "long polls of workers at one node": [heartbeats.LONG_POLLS_MAX],
    "functions with `at_once` or `per_minute` that one service is using": [quotas.QUEUES_MAX],
    "`at_once`, `per_minute`": [limits.LIMIT_MAX],
    "steps of one workflow, until it continues as new": [
        execution.STEPS_MAX,
        execution.DATA_BYTES_MAX,
        execution.ALL_DATA_BYTES_MAX,
    ],
    "[calls of other workflows](../workflows/child-workflows.md) by one workflow, until it continues as new": [  # noqa: E501
        branches.CALLS_MAX,
        children.REQUESTS_MAX,
    ],
    "workflows that one workflow awaits at a time": [limits.AWAITED_MAX],
    "steps and compensations of a workflow that a client of DTM runs": [OUTCOMES_MAX, OUTCOMES_BYTES_MAX],
    "events and messages of one workflow, until it continues as new": [
        machine.EVENTS_MAX,
        machine.EVENT_BYTES_MAX,
        machine.ALL_EVENTS_BYTES_MAX,
    ],
    "the name of an event or a message, the id of a message, the key of a lock": [
        limits.EVENT_NAME_CHARACTERS_MAX
    ],
    "ids of messages that a workflow remembers": [requests.MESSAGE_IDS_MAX],
    "keys that one workflow locks": [limits.LOCK_KEYS_MAX],
    "the progress of a workflow, as JSON": [limits.PROGRESS_BYTES_MAX],
    "workflow functions of one worker": [limits.FUNCTIONS_MAX],
    "schedules": [schedules.SCHEDULES_MAX, schedules.ALL_SCHEDULES_MAX],
    "the arguments of a schedule, as JSON": [schedules.ARGUMENTS_BYTES_MAX],
}
UNITS = {"": 1, "KB": 1_000, "KiB": 1 << 10, "MiB": 1 << 20}


def numbers(text: str) -> list[int]:
    found = re.findall(r"(\d[\d,]*) ?(KB|KiB|MiB)?", text)
    return [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in found]


def test_the_page_names_the_limits() -> None:
    _, *rows = re.findall(
        r"^\| (.+?) \| (.+?) \| .+ \|$", (ROOT / "docs/reference/limits.md").read_text(), re.M
    )
    assert {what: numbers(limit) for what, limit in rows} == LIMITS
