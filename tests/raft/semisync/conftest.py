"""These tests run on virtual time, since a policy's timeout must expire only when a member is missing."""

from tests.support.virtual_loop import VirtualLoop


def pytest_asyncio_loop_factories():
    return {"virtual": VirtualLoop}
