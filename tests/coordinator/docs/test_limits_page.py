"""The limits in docs/reference/limits.md are those of the code."""

import re

from coordinator import coordinator, payloads, runtime, schedules
from coordinator.api import app, bodies, dtm, dtm_admin
from coordinator.participants import channels, client
from coordinator.storage import records, topics
from coordinator.storage.workflows import OUTCOMES_BYTES_MAX, OUTCOMES_MAX
from coordinator.workflows import heartbeats, quotas, requests
from quorumlog._protocol import headers, limits, machine
from quorumlog.outbox import admin, destinations
from quorumlog.outbox.brokers import interface, rabbitmq_reader
from quorumlog.outbox.consumer import inbox
from quorumlog.workflows.execution import children, execution, state
from quorumlog.workflows.steps import branches
from quorumlog_server.archive import archiver, survey, writer
from tests.support import ROOT

LIMITS = [
    [app.CONNECTIONS_MAX],
    [bodies.REQUEST_BYTES_MAX],
    [app.BODIES_BYTES_MAX],
    [dtm.WAITS_MAX],
    [runtime.UNFINISHED_MAX],
    [runtime.SUSPENDED_MAX],
    [limits.GID_CHARACTERS_MAX],
    [bodies.STEPS_MAX],
    [coordinator.BRANCHES_MAX, coordinator.PAYLOADS_CHARS_MAX],
    [bodies.URL_CHARACTERS_MAX],
    [bodies.HEADERS_MAX, headers.HEADERS_BYTES_MAX],
    [limits.TAGS_MAX, limits.TAG_CHARACTERS_MAX],
    [client.ANSWER_BYTES_MAX],
    [channels.RESPONSE_BYTES_MAX],
    [client.RESULT_BYTES_MAX],
    [payloads.RESULTS_BYTES_MAX],
    [records.ATTEMPTS_KEPT_FIRST, records.ATTEMPTS_KEPT_LAST],
    [topics.TOPICS_MAX],
    [topics.URLS_MAX],
    [dtm_admin.TOPIC_CHARACTERS_MAX],
    [dtm_admin.REMARK_CHARACTERS_MAX],
    [quotas.SERVICES_MAX],
    [limits.NAME_CHARACTERS_MAX],
    [quotas.WORKERS_MAX],
    [heartbeats.LONG_POLLS_MAX],
    [quotas.QUEUES_MAX],
    [limits.LIMIT_MAX],
    [execution.STEPS_MAX, state.DATA_BYTES_MAX, state.ALL_DATA_BYTES_MAX],
    [branches.CALLS_MAX, children.REQUESTS_MAX],
    [limits.AWAITED_MAX],
    [OUTCOMES_MAX, OUTCOMES_BYTES_MAX],
    [machine.EVENTS_MAX, machine.EVENT_BYTES_MAX, machine.ALL_EVENTS_BYTES_MAX],
    [limits.SHAPE_BYTES_MAX, 1_000],
    [limits.EVENT_NAME_CHARACTERS_MAX],
    [requests.MESSAGE_IDS_MAX],
    [limits.LOCK_KEYS_MAX],
    [limits.PROGRESS_BYTES_MAX],
    [limits.FUNCTIONS_MAX],
    [schedules.SCHEDULES_MAX, schedules.ALL_SCHEDULES_MAX],
    [schedules.ARGUMENTS_BYTES_MAX],
    [destinations.PAYLOAD_BYTES_MAX],
    [128],
    [limits.URL_CHARACTERS_MAX],
    [headers.HEADERS_BYTES_MAX],
    [destinations.PAYLOAD_BYTES_MAX],
    [inbox._METADATA_BYTES_MAX],
    [interface.BATCH_RECORDS_MAX, interface.BATCH_BYTES_MAX],
    [rabbitmq_reader.PREFETCH_RECORDS_MAX, rabbitmq_reader.PREFETCH_BYTES_MAX],
    [10_000, 1 << 20],
    [admin.STUCK_MAX],
    [writer.SEGMENT_BYTES_MAX, writer.SEGMENT_S_MAX / 60],
    [survey.MOMENT_AGE_MS_MAX / 1000],
    [128 << 20],
    [archiver.TRANSFER_S],
    [7],
]
"""For each row of the tables, the numbers in its second column."""
UNITS = {"": 1, "KB": 1_000, "KiB": 1 << 10, "MiB": 1 << 20}


def numbers(text: str) -> list[int]:
    found = re.findall(r"(\d[\d,]*) ?(KB|KiB|MiB)?", text)
    return [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in found]


def test_the_page_has_the_limits_of_the_code() -> None:
    page = (ROOT / "docs/reference/limits.md").read_text()
    rows = re.findall(r"^\| (?!what \|)(.+?) \| (.+?) \| .+ \|$", page, re.M)
    for (what, shown), limit in zip(rows, LIMITS, strict=True):
        assert numbers(shown) == limit, what
