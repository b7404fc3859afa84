"""`quorumlog doctor` passes on the members' space forecast."""

import asyncio

import pytest

from kvstore.client import Client
from kvstore.storage.usage import Usage
from kvstore.store import Store
from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.examination import examine
from quorumlog_cli.doctor.members import parse_space_left
from quorumlog_cli.doctor.observations import ClusterState
from quorumlog_server.monitoring import forecast as forecast_module
from quorumlog_server.monitoring.forecast import DAY_S, HOUR_S, SAMPLE_INTERVAL_S, SpaceForecast
from quorumlog_server.monitoring.metrics import as_text
from tests.cli.observations import MEMBERS, seen
from tests.support.members import config_for, running, served


def test_doctor_reads_the_metric():
    forecast = SpaceForecast()
    for now_s in range(0, 4 * DAY_S, SAMPLE_INTERVAL_S):
        forecast.add({"quota": 9 * DAY_S - now_s, "disk": 19 * DAY_S - now_s})
    left = parse_space_left(as_text([forecast.metric()]))
    [found] = diagnose(ClusterState([seen(1, space_left_s=left)], MEMBERS[:1]))
    assert (found.what, found.is_urgent) == (
        "at the current growth rate, its quota will be full in 5 days",
        False,
    )
    [found] = diagnose(ClusterState([seen(1, space_left_s={"disk": 5 * HOUR_S})], MEMBERS[:1]))
    assert (found.what, found.is_urgent) == (
        "at the current growth rate, its disk will be full in 5 hours",
        True,
    )


@pytest.mark.slow
async def test_a_member_measures_its_disk_and_its_quota(tmp_path, monkeypatch):
    monkeypatch.setattr(forecast_module, "SAMPLE_INTERVAL_S", 1)
    monkeypatch.setattr(forecast_module, "_left_s", lambda samples: samples[-1])  # a byte a second
    monkeypatch.setattr(Store, "usage", lambda _: Usage(size_bytes=30_000_000, garbage_bytes=20_000_000))
    config = config_for(tmp_path / "n1", "--quota-backend-bytes=100000000")
    async with running(config), Client(config.listen_client_urls) as client, asyncio.timeout(60):
        await served(client)
        while not (left_s := (await examine(client, 60, None)).observations[0].space_left_s):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    assert left_s["disk"] > 0 and left_s["quota"] == 90_000_000
