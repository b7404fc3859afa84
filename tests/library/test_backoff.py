"""The one backoff formula."""

import pytest

from quorumlog._protocol.backoff import backoff_s


def test_the_delay_doubles_up_to_its_limit() -> None:
    delays = [backoff_s(retries, first_s=0.5, max_s=3, jitter=0) for retries in (0, 1, 2, 3, 10_000)]
    assert delays == [0.5, 1, 2, 3, 3]


@pytest.mark.parametrize(("pick", "half", "full"), [(min, 2, 0), (max, 4, 4)])
def test_jitter_only_shortens_the_delay(monkeypatch: pytest.MonkeyPatch, pick, half: int, full: int) -> None:
    monkeypatch.setattr("random.uniform", pick)
    assert backoff_s(2, first_s=1, max_s=60) == half
    assert backoff_s(2, first_s=1, max_s=60, jitter=1) == full
