"""A real coordinator for programs that may block."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from tempfile import TemporaryDirectory

from kvstore.store import Store
from tests.support.coordinator.real import coordinator_on
from tests.support.coordinator.serving import SETTINGS, ApiServer


@contextmanager
def coordinator_in_thread() -> Iterator[str]:
    """Run it in a thread of its own, and return its URL."""
    listens: Future[tuple[str, Callable[[], object]]] = Future()

    async def serve(directory: str) -> None:
        store, ends = Store(directory), asyncio.Event()
        async with coordinator_on(store) as coordinator, ApiServer(coordinator, SETTINGS) as api:
            end = partial(asyncio.get_running_loop().call_soon_threadsafe, ends.set)
            listens.set_result((str(api.make_url("")).rstrip("/"), end))
            await ends.wait()
        store.close()

    with TemporaryDirectory() as directory, ThreadPoolExecutor(1) as thread:
        served = thread.submit(asyncio.run, serve(f"{directory}/state"))
        url, end = listens.result(60)
        try:
            yield url
        finally:
            end()
            served.result(60)
