from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.support.browser import CHROMIUM, Browser


@pytest.fixture
async def browser(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    async with Browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser
