"""Connects a member to its socket for fault injection (quorumlog_server/faults)."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from functools import partial

from kvstore.errors import ApiError
from kvstore.store import Store
from quorumlog_server.faults.client import COMPACT_TIMEOUT_S, SOCKET_NAME
from quorumlog_server.faults.control import FaultControl, FaultSocket, MemberName
from quorumlog_server.faults.observation import observe
from quorumlog_server.member.ports import shown_url
from quorumlog_server.member.run import Run, is_from_closed_store
from raft import FaultyTransport, Node

logger = logging.getLogger("quorumlog.serve")


async def start_fault_injection(run: Run, faults: FaultyTransport, node: Node, store: Store) -> None:
    def members() -> Iterator[MemberName]:
        try:
            published = store.published_members()
        except ApiError as error:
            if not is_from_closed_store(error):
                raise
            published = {}  # the members are then shown by their ids
        for node_id, member in node.members.items():
            name = published[node_id].name if node_id in published else ""
            yield MemberName(node_id, name, tuple(map(partial(shown_url, run.config), member.peer_urls)))

    compact = partial(node.compact_log, timeout_s=COMPACT_TIMEOUT_S)
    control = FaultControl(node.node_id, faults, members, partial(observe, node, store), compact)
    faults_socket = FaultSocket(run.config.data_dir, control)
    await faults_socket.start()
    run.stack.push_async_callback(faults_socket.stop)
    logger.warning(
        "fault injection is enabled: whoever may write to %s can cut this member off",
        os.path.join(run.config.data_dir, SOCKET_NAME),
    )
