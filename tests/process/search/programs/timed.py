"""A test, and a plugin with the hooks of pytest-timeout that records its timers in a file."""

from collections import namedtuple
from pathlib import Path

import pytest

Settings = namedtuple("Settings", "timeout func_only")


class Hooks:
    @pytest.hookspec(firstresult=True)
    def pytest_timeout_set_timer(self, item, settings): ...

    @pytest.hookspec(firstresult=True)
    def pytest_timeout_cancel_timer(self, item): ...


def pytest_addhooks(pluginmanager):
    pluginmanager.add_hookspecs(Hooks)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    item.config.hook.pytest_timeout_set_timer(item=item, settings=Settings(5, False))
    return (yield)


def pytest_timeout_set_timer(item, settings):
    item.timers = [*getattr(item, "timers", ()), settings.timeout]


def pytest_timeout_cancel_timer(item):
    item.timers = []


@pytest.mark.quorumlog_cluster(size=1)
@pytest.mark.quorumlog_everywhere(timeout_s=60)
def test_timed(quorumlog_cluster, request):
    with Path("timers").open("a") as file:
        print(*request.node.timers, file=file)
    request.node.timers.append("used")
    quorumlog_cluster.client(timeout_s=60).put("a")
