"""Runs the coordinator of distributed transactions inside a member."""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from coordinator.alerts import Alerts
from coordinator.api import Settings, build_server, read_tokens
from coordinator.api.access import Token
from coordinator.api.server import HANDSHAKE_S_MAX, HANDSHAKES_MAX, Server, plaintext_refusal
from coordinator.clock import Clock
from coordinator.cluster import Observer
from coordinator.coordinator import Coordinator
from coordinator.execution.calls import Tools
from coordinator.participants import Admission, AllowList, Participants
from coordinator.storage.registry import addresses_of
from coordinator.storage.store_acks import StoreAcks
from coordinator.storage.store_kv import StoreKV
from kvstore import Store
from ngrpc.addresses import listening_sockets
from ngrpc.listener import Listener
from ngrpc.tls import server_credentials
from quorumlog.signing import Keys
from quorumlog_cli.release import release
from quorumlog_cli.server import notices
from quorumlog_cli.server.addresses import is_https
from quorumlog_cli.server.descriptors import reserved_descriptors
from quorumlog_cli.server.flags import CoordinatorConfig
from quorumlog_cli.server.reloading import ReloadedFile
from raft import ConfigError, Node, address_of

logger = logging.getLogger("quorumlog.serve")

LISTEN_RETRY_S: Final = 1.0
MEMBERS_POLL_S: Final = 2.0
"""Time between two checks for changed members."""
SHUTDOWN_S: Final = 1.0
"""How long in-flight requests get to finish when the member stops."""


@asynccontextmanager
async def coordinating(
    config: CoordinatorConfig,
    name: str,
    node: Node,
    store: Store,
    has_space: Callable[[], bool],
    signing_keys: Callable[[], Keys],
    own_urls: Collection[str],
    observe_cluster: Observer,
) -> AsyncIterator[Coordinator]:
    """Take part in distributed transactions inside the `async with` block.

    `has_space` says whether the store may grow. `own_urls`: where this member serves everything else,
    and what it advertises. Raises ConfigError, OSError.
    """
    try:
        allowed = AllowList(config.participant_rules)
    except ValueError as error:
        raise ConfigError([f"--participant-allow: {error}"]) from None
    try:
        token_file = ReloadedFile(Path(config.token_file), read_tokens) if config.token_file else None
    except (ValueError, OSError) as error:
        raise ConfigError([f"--coordinator-token-file: {error}"]) from None
    try:
        recipients = notices.read(config.notify_file) if config.notify_file else []
    except (ValueError, OSError) as error:
        raise ConfigError([f"--coordinator-notify-file: {error}"]) from None
    tokens = [*token_file.value] if token_file else []
    settings = Settings(
        check_url=allowed.check,
        version=release(),
        tokens=tokens,
        names=[_host_and_port(url)[0] for url in config.listen_urls],
        observe_cluster=observe_cluster,
    )
    participants = Participants(allowed, find_service=partial(addresses_of, store), signing_keys=signing_keys)
    await participants.start()
    tools = Tools(
        kv=StoreKV(store, node),
        clock=Clock(partial(time.clock_gettime, time.CLOCK_BOOTTIME)),  # also counts a suspension
        participants=participants,
        admission=Admission(),
        random=random.Random(),
        unix_ms=lambda: time.time_ns() // 1_000_000,
        node=name,
        ack_barrier=StoreAcks(node).barrier,
        outdated_members=partial(outdated_members, node, store),
    )
    coordinator = Coordinator(
        tools,
        cluster=f"{node.cluster_id:x}",
        leadership=_Leadership(node),
        retention_s=config.retention_s,
        has_space=has_space,
    )
    own_urls = {*config.listen_urls, *own_urls}
    _deny_cluster_ports(allowed, own_urls, node, store)
    background = [asyncio.create_task(_keep_denying_cluster_ports(allowed, own_urls, node, store))]
    if token_file:
        background.append(asyncio.create_task(token_file.watch(partial(_replace, tokens))))
    if recipients:
        alerts = Alerts(coordinator.kv, coordinator, recipients, notices.deliver, tools.unix_ms)
        background.append(asyncio.create_task(alerts.run()))
    try:
        async with coordinator.running(), _listening(config, build_server(coordinator, settings)):
            yield coordinator
    finally:
        for task in background:
            task.cancel()
        await participants.close()


def _replace(tokens: list[Token], reloaded: list[Token]) -> None:
    tokens[:] = reloaded


def outdated_members(node: Node, store: Store) -> list[str]:
    """Return the names of the members whose release cannot read the journals of workflows.

    A member that has published nothing yet does not count, or a new cluster with one member down could run no
    workflow. One of an earlier release counts even without a coordinator, since it does not publish that.
    """
    return [
        published.name
        for member_id, published in store.published_members().items()
        if not published.knows_journals and member_id in node.members
    ]


class _Leadership:
    """Implements `coordinator.execution.membership.Leadership`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def is_held(self) -> bool:
        return self._node.leader == self._node.node_id


def _deny_cluster_ports(allowed: AllowList, own_urls: Iterable[str], node: Node, store: Store) -> None:
    """Forbid transactions to call the current members of this cluster: this one wherever it listens, and the
    others at the addresses that they advertise."""
    listening = set(own_urls)
    for member in node.members.values():
        listening.update(member.peer_urls)
    for published in store.published_members().values():
        listening.update(published.client_urls)
    allowed.deny_own(_host_and_port(url) for url in listening)


async def _keep_denying_cluster_ports(
    allowed: AllowList, own_urls: Iterable[str], node: Node, store: Store
) -> None:
    """Refresh the denied addresses periodically, for members that join or move."""
    while True:
        await asyncio.sleep(MEMBERS_POLL_S)
        try:
            _deny_cluster_ports(allowed, own_urls, node, store)
        except Exception:
            logger.exception("cannot update the member addresses that transactions must not call; will retry")


def _host_and_port(url: str) -> tuple[str, int]:
    parts = urlsplit(url)
    assert parts.hostname and parts.port is not None, "whoever stored this URL has checked it"
    return parts.hostname, parts.port


@asynccontextmanager
async def _listening(config: CoordinatorConfig, server: Server) -> AsyncIterator[None]:
    tls = None if config.tls is None else server_credentials(*config.tls)
    listening = [
        asyncio.create_task(_listen(server, url, tls if is_https(url) else None))
        for url in config.listen_urls
    ]
    try:
        yield
    finally:
        for task in listening:
            task.cancel()
        await asyncio.gather(*listening, return_exceptions=True)
        await server.close(SHUTDOWN_S)


async def _listen(server: Server, url: str, tls: ssl.SSLContext | None) -> None:
    """Listen on a port until cancelled. If it is taken, wait until it is free.

    Linux also uses DTM's port for outgoing connections. One of them may occupy it for a while, which must
    not keep a member from starting.
    """
    is_logged = False
    while True:
        try:
            sockets = listening_sockets(address_of(url, may_be_https=True), reuses_port=False)
            break
        except OSError as error:
            if not is_logged:
                logger.error(
                    "cannot listen for transactions on %s yet, and keeps retrying: %s", url, error.strerror
                )
            is_logged = True
            await asyncio.sleep(LISTEN_RETRY_S)
    listeners = [
        Listener(
            listening,
            server,
            spare_descriptors=reserved_descriptors(),
            tls=tls,
            handshake_timeout_s=HANDSHAKE_S_MAX,
            handshakes_max=HANDSHAKES_MAX,
            plaintext_reply=plaintext_refusal(),
        )
        for listening in sockets
    ]
    logger.info("takes requests for transactions on %s", url)
    try:
        await asyncio.Event().wait()
    finally:
        for listener in listeners:
            listener.close()
