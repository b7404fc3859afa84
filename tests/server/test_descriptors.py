"""A member takes as many file descriptors as the system grants."""

import resource

import pytest

from quorumlog_server.descriptors import DESCRIPTORS_MAX, raise_limit


@pytest.mark.parametrize(("allowed", "taken"), [(2**30, [DESCRIPTORS_MAX]), (24_576, [16_384]), (256, [])])
def test_a_system_may_refuse_less_than_its_hard_limit(
    monkeypatch: pytest.MonkeyPatch, allowed: int, taken: list[int]
) -> None:
    granted = []

    def set_limit(_: int, limits: tuple[int, int]) -> None:
        if limits[0] > allowed:
            raise ValueError("current limit exceeds maximum limit")
        granted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_limit()
    assert granted == taken
