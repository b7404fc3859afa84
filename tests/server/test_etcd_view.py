"""What a coordinator's process learns of a real etcd."""

import pytest

from coordinator.storage.keys import MARKER
from kvstore.client import Client, OutcomeUnknown, PermissionDenied
from kvstore.client.errors import PERMISSION_DENIED_TEXT
from quorumlog_server.standalone.etcd_view import EtcdView
from tests.support.cluster.cluster import HANG_S, run
from tests.support.coordinator.on_etcd import private_etcd
from tests.support.etcd import ETCDCTL

pytestmark = pytest.mark.slow


class NotRoot(Client):
    """Gets the answers of etcd 3.5.28 to a user without the role root."""

    async def status(self, *_, **__):
        raise PermissionDenied(PERMISSION_DENIED_TEXT, code="PERMISSION_DENIED")

    member_list = status


@pytest.mark.parametrize("kind", [Client, NotRoot])
async def test_it_learns_whether_etcd_is_full_and_writes_nothing(kind: type[Client]) -> None:
    async with (
        private_etcd("--quota-backend-bytes", str(4 << 20)) as etcd,
        kind(etcd.endpoints, timeout_s=HANG_S) as client,
    ):
        view = EtcdView("n1", client)

        async def is_full() -> bool:
            await view.refresh(HANG_S)
            return view.is_full

        assert not await is_full()
        with pytest.raises(OutcomeUnknown, match="space exceeded"):
            for _ in range(100):
                await client.put("foreign", bytes(1 << 20))
        assert await is_full()

        await client.compact((await client.delete("foreign")).header.revision, physical=True)
        await client.defragment(etcd.endpoints[0])
        assert await is_full(), "the alarm is still on"
        assert (await run(ETCDCTL, "--endpoints", etcd.endpoints[0], "alarm", "disarm"))[0] == 0
        assert not await is_full()
        assert await client.get(MARKER) is None
