"""Service registration and discovery. See kvstore.registry for the storage format."""

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from kvstore.client.errors import ClientError, unavailable_if_unmet
from kvstore.client.interface import BasicClient
from kvstore.client.lease import LeaseLost
from kvstore.client.prefix_cache import states
from kvstore.registry import ServiceInstance, check_name, parse_instances, prefix_of
from quorumlog.cancellation import despite_cancellation

logger = logging.getLogger(__name__)

RETRY_BACKOFF_S: Final = 0.5


class Registration:
    """An instance of a service that is registered for the duration of an `async with` block.

    If its lease is lost because no server could be reached in time, the block keeps running, and the instance
    is registered again as soon as possible.
    """

    def __init__(self, client: BasicClient, instance: ServiceInstance, ttl_s: int) -> None:
        instance.check()
        self._client = client
        self._ttl_s = ttl_s
        self.instance = instance

    async def __aenter__(self) -> Registration:
        registered = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._keep_registered(registered))
        try:
            await registered
        except BaseException:
            await self._stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stop()

    async def _stop(self) -> None:
        self._task.cancel()
        await despite_cancellation(lambda: asyncio.wait([self._task]))
        if not self._task.cancelled():
            self._task.result()

    async def _keep_registered(self, registered: asyncio.Future[None]) -> None:
        """Keep the instance registered until cancelled. Only the first attempt may fail."""
        try:
            while True:
                try:
                    await self._register(registered)
                except LeaseLost:
                    logger.warning("%s is no longer registered at %s", *self._name_and_address)
                except ClientError as error:
                    if not registered.done():
                        raise
                    logger.info("%s is not yet registered at %s: %s", *self._name_and_address, error)
                    await asyncio.sleep(RETRY_BACKOFF_S)
        except Exception as error:
            if registered.done():
                raise
            registered.set_exception(error)

    async def _register(self, registered: asyncio.Future[None]) -> None:
        """Register the instance until cancelled, or until the lease is lost."""
        async with self._client.lease(self._ttl_s) as lease:
            with unavailable_if_unmet(f"{self.instance.name} was not registered"):
                await self._client.put(self.instance.key, self.instance.value, lease=lease.id)
            lease.verify = lambda: self._client.get(self.instance.key)
            logger.info("%s is registered at %s", *self._name_and_address)
            if not registered.done():
                registered.set_result(None)
            await asyncio.Event().wait()

    @property
    def _name_and_address(self) -> tuple[str, str]:
        return self.instance.name, self.instance.address


async def follow(client: BasicClient, name: str) -> AsyncGenerator[tuple[ServiceInstance, ...]]:
    """See `Client.service_watch`."""
    check_name(name)
    last = None
    async with aclosing(states(client, prefix_of(name))) as updates:
        async for registered in updates:
            instances = parse_instances((kv.key, kv.value) for kv in registered.kvs.values())
            if instances != last:
                last = instances
                yield instances
