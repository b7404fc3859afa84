import asyncio

import grpc
import pytest

from kvstore.client import Client
from tests.interop.dtm_client import Initiator
from tests.interop.shop import Shop
from tests.support.grpc_protos import dtm, dtm_services
from tests.support.members import config_for, running, served
from tests.support.ports import free_port


@pytest.fixture
async def shop():
    async with Shop().running() as shop:
        yield shop


@pytest.fixture
async def client(tmp_path, shop):
    """An initiator with a new id, and a member of its own."""
    address, store = (f"127.0.0.1:{free_port()}" for _ in range(2))
    flags = [f"--{name}-client-urls=http://{store}" for name in ("listen", "advertise")]
    flags += [f"--listen-coordinator-urls=http://{address}", "--participant-allow=127.0.0.1"]
    async with running(config_for(tmp_path / "data", *flags)):
        async with Client(store) as reader:
            await served(reader)
        async with (
            grpc.aio.insecure_channel(address) as channel,
            grpc.aio.insecure_channel(shop.address) as shop_channel,
        ):
            await asyncio.wait_for(channel.channel_ready(), 20)
            gid = (await dtm_services.DtmStub(channel).NewGid(dtm.Empty())).id
            yield Initiator(address, channel, gid, shop, shop_channel)
