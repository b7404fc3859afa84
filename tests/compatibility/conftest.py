from collections.abc import AsyncIterator

import pytest

from tests.compatibility import nodes


@pytest.fixture
async def fixed_ports() -> AsyncIterator[None]:
    async with nodes.fixed_ports():
        yield
