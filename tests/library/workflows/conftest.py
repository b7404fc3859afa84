from __future__ import annotations

import pytest

from tests.library.workflows.diary import Diary
from tests.library.workflows.world import World


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def diary() -> Diary:
    return Diary()
