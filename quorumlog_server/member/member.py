"""A cluster member, which runs until it is stopped. parts.py documents the startup order.

A member that *stops serving* shuts down as usual. It restarts in the same process once it has disk space
(out_of_space.py) or a new data directory (rejoin.py).
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress

from kvstore.server import build_methods
from kvstore.server.ports.http import StoreHttpServer
from kvstore.storage.errors import StateError
from ngrpc.tls.credentials import server_credentials
from quorumlog_server.files.disk_reserve import DiskReserve
from quorumlog_server.member.join import Waiting
from quorumlog_server.member.out_of_space import (
    SPACE_POLL_INTERVAL_S,
    OtherVoters,
    Step,
    SteppedAside,
    is_disk_full,
    read_only_context,
    wait_for_space,
)
from quorumlog_server.member.parts import start_parts
from quorumlog_server.member.ports import api_settings, listen_for_clients, listen_for_probes
from quorumlog_server.member.rejoin import may_rejoin, rejoin
from quorumlog_server.member.run import Host, Run
from quorumlog_server.monitoring.monitor import listening
from quorumlog_server.monitoring.unready import Cause, UnreadyStatus, answer_unready
from quorumlog_server.service_manager import notify
from quorumlog_server.settings.flags import ServeConfig
from raft import RaftError

logger = logging.getLogger("quorumlog.serve")


class Member:
    """One member, for the life of the process."""

    def __init__(self, config: ServeConfig, *, _host: Host | None = None) -> None:
        self._config = config
        self._host = _host or Host()
        self._unready = UnreadyStatus()
        self._reserve = DiskReserve(config.data_dir, config.disk_reserve_bytes)
        self._stopped = asyncio.Event()
        self._run: Run | None = None

    async def run(self) -> None:
        """Serve until `stop`, or raise a fatal error. On a full disk, and with --auto-join on an unusable
        data directory, the member stops serving instead."""
        while not self._stopped.is_set():
            self._run = Run(self._config, self._host, self._reserve, self._unready)
            try:
                return await self._run.serve(start_parts)
            except (SteppedAside, RaftError, StateError, OSError) as error:
                await self._recover(error)

    def stop(self) -> None:
        """Make `run` return soon."""
        self._stopped.set()
        if self._run is not None:
            self._run.ended.set()

    async def _recover(self, error: Exception) -> None:
        """Wait until this member can restart or the process should exit. Raises `error` if an operator must
        resolve it."""
        config = self._config
        if isinstance(error, SteppedAside):
            cause = error.cause
        elif is_disk_full(error, config.data_dir, self._reserve):
            logger.error("%s", error)
            cause = Cause.FULL_DISK
        elif may_rejoin(config, error) and not self._stopped.is_set():
            cause = Cause.UNUSABLE_DIRECTORY
        else:
            raise error
        self._host.on_restart_pending()
        if cause is Cause.UNUSABLE_DIRECTORY:
            with self._serving_only_probes(cause):
                await rejoin(config, error, Waiting(self._stopped, self._unready.explain))
        else:
            await self._wait_out_shortage(cause)

    @contextmanager
    def _serving_only_probes(self, cause: Cause) -> Iterator[None]:
        """During the block, report to probes on the client and metrics ports why this member is down."""
        config = self._config
        tls = None if config.client_tls is None else server_credentials(*config.client_tls)
        urls = (*config.listen_client_urls, *config.listen_metrics_urls)
        with self._unready.while_down(cause), listening(StoreHttpServer(self._unready.answer), urls, tls):
            yield

    async def _wait_out_shortage(self, cause: Cause) -> None:
        """Wait for disk space, or until the other members lose their leader and need this one. In that case,
        serve only reads for as long as there is too little space to restart."""
        await self._wait_for_space(cause)
        while self._is_too_full_to_start():
            await self._serve_reads()
            if self._is_too_full_to_start():
                await self._wait_for_space(cause)

    async def _wait_for_space(self, cause: Cause) -> None:
        """Log why this member stopped serving, and wait until it should restart (out_of_space.py)."""
        logger.warning(
            "this member has stepped aside: %s. It will restart once it has space, or when the others "
            "need it. What to do: remove other files from the disk of %s, or enlarge it",
            cause.text,
            self._config.data_dir,
        )
        notify(f"STATUS=stepped aside: {cause.text}")
        with self._serving_only_probes(cause):
            if await wait_for_space(self._config, self._reserve, cause, self._stopped) is Step.REPLACE_STATE:
                self._unready.is_state_discarded = True
                self._unready.states_discarded += 1
        self._reserve.open()

    def _is_too_full_to_start(self) -> bool:
        return not self._stopped.is_set() and not self._reserve.has_space_for_start()

    async def _serve_reads(self) -> None:
        """Serve reads from the data directory until there is space to restart, the others have a leader, or
        the process should exit."""
        config = self._config
        async with AsyncExitStack() as stack:
            listen_for_probes(config, stack)
            reading = read_only_context(config.data_dir, api_settings(config))
            context = await asyncio.to_thread(stack.enter_context, reading)
            await listen_for_clients(config, stack, build_methods(context), answer_unready, [])
            needed = f"{self._reserve.start_bytes >> 20} MiB"
            logger.warning(
                "the disk of %s is full, and this member only serves reads. What to do: free %s there, by "
                "removing other files or enlarging the disk. It will then resume automatically",
                config.data_dir,
                needed,
            )
            notify(f"STATUS=disk full: serving reads only, until {needed} are free")
            replica = context.replica
            voters = OtherVoters(config, replica.cluster_id, replica.node_id, replica.members)
            while True:
                # Wait first, since the space that the member just freed may not last.
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._stopped.wait(), SPACE_POLL_INTERVAL_S)
                if not self._is_too_full_to_start() or await voters.poll():
                    return
