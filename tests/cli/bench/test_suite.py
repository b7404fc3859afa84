"""Which nodes get the requests of `quorumlog bench`."""

from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from quorumlog_cli.bench import run
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.plan import Settings, Step, Topology
from quorumlog_cli.cluster.node import ClusterError


async def endpoints_of(target, leaders: list[int], monkeypatch) -> tuple[str, ...]:
    """Measure puts on mock nodes with this succession of leaders. Return where the puts went."""
    load = AsyncMock(return_value=(1.0, 0, Histogram(), Counter()))
    monkeypatch.setattr(run.Suite, "_run_puts_or_gets", load)
    monkeypatch.setattr(run, "Client", lambda *_, **__: AsyncMock())
    monkeypatch.setattr(run.Suite, "_cpu_times", lambda _: [0.0])
    nodes = AsyncMock(members=[Mock(endpoint=name) for name in "abc"], leader=AsyncMock(side_effect=leaders))
    settings = Settings([3], [1], rounds=1, duration_s=1, value_bytes=1, timeout_s=1)
    await run.Suite(settings, nodes).measure(Step(Topology(3), "put", 1, target))
    return tuple(node.endpoint for node in load.call_args.args[1])


@pytest.mark.parametrize(("target", "expected"), [(None, "b"), ("leader", "b"), ("followers", "ac")])
async def test_requests_go_to_the_target(target, expected: str, monkeypatch) -> None:
    assert await endpoints_of(target, [1, 1], monkeypatch) == tuple(expected)


async def test_a_new_leader_is_not_reported_as_a_follower(monkeypatch) -> None:
    with pytest.raises(ClusterError, match="the leader changed"):
        await endpoints_of("followers", [1, 2], monkeypatch)
