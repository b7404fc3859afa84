"""Joins a running cluster: makes the data directory of a member that was added to it.

Such a member (`--initial-cluster-state existing`) knows neither its own id nor the cluster's. It asks the
other members of --initial-cluster, finds itself by its own peer URLs, and writes what it is logged:

    restored.json    only if the cluster was restored from a backup. The log does not hold all of its state,
                     so this member must wait for a snapshot. Written first: without it, it would not wait
    identity.json    the cluster's id, this member's id, and the configuration at index 0, which is in no log

If it crashes before identity.json is written, it asks again and gets the same id. After that it is that
member.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog_server.files.restored_note import write_base
from quorumlog_server.member.certificates import transport_options
from quorumlog_server.settings.addresses import urls_of_members
from quorumlog_server.settings.flags import ServeConfig
from raft import (
    ClusterDescription,
    ConfigError,
    DataDirectory,
    DescribedMember,
    InitialMember,
    RaftError,
    StorageError,
    TransportOptions,
    address_of,
    describe_cluster,
)

logger = logging.getLogger("quorumlog.serve")

DESCRIBE_TIMEOUT_S: Final = 3.0
RETRY_INTERVAL_S: Final = 1.0
LOG_EVERY_RETRIES: Final = 10
"""The same failure is logged again after this many rounds."""
UNLISTED_S: Final = 5.0
"""How long to keep retrying after an answer that contradicts the settings: the answering member may lag."""


async def join_cluster(config: ServeConfig, ended: asyncio.Event) -> DataDirectory | None:
    """Make the data directory of a member that was added; None if `ended` is set first.

    Raises ConfigError and StorageError.
    """
    description = await _ask_cluster(config, ended)
    return None if description is None else _make_directory(config, *description)


async def _ask_cluster(
    config: ServeConfig, ended: asyncio.Event
) -> tuple[ClusterDescription, DescribedMember] | None:
    """Ask the other members until one answers; return its answer and this member's entry in it.

    Raises ConfigError if the answers keep contradicting the settings.
    """
    addresses = [
        address_of(url)
        for member in config.members.values()
        if member.name != config.name
        for url in member.peer_urls
    ]
    if not addresses:
        raise ConfigError(
            ["--initial-cluster-state existing: --initial-cluster must name the other members too"]
        )
    options = transport_options(config)
    loop = asyncio.get_running_loop()
    contradicted_since_s: float | None = None
    logged, retries = "", 0
    while not ended.is_set():
        answers, reasons = await _ask_all(addresses, options)
        faults: list[str] = []
        for answer in answers:
            found, faults = _own_entry(config, answer)
            if found is not None:
                return answer, found
        if faults:
            contradicted_since_s = loop.time() if contradicted_since_s is None else contradicted_since_s
            if loop.time() - contradicted_since_s > UNLISTED_S:
                raise ConfigError(faults)
        problem = "; ".join(faults or reasons)
        retries = retries + 1 if problem == logged else 0
        if retries % LOG_EVERY_RETRIES == 0:
            logger.info("cannot join the cluster yet, and keeps trying: %s", problem)
        logged = problem
        try:
            async with asyncio.timeout(RETRY_INTERVAL_S):
                await ended.wait()
        except TimeoutError:
            continue
    return None


async def _ask_all(
    addresses: Sequence[str], options: TransportOptions
) -> tuple[list[ClusterDescription], list[str]]:
    """Ask all members at once. Return the answers, and the reasons why the others gave none."""
    results = await asyncio.gather(
        *(describe_cluster(address, timeout_s=DESCRIBE_TIMEOUT_S, options=options) for address in addresses),
        return_exceptions=True,
    )
    answers, reasons = [], []
    for address, result in zip(addresses, results, strict=True):
        if isinstance(result, ClusterDescription):
            answers.append(result)
        elif isinstance(result, RaftError | OSError):
            reasons.append(f"{address}: {result}")
        else:
            raise result
    return answers, reasons


def _own_entry(
    config: ServeConfig, description: ClusterDescription
) -> tuple[DescribedMember | None, list[str]]:
    """Find this member by its peer URLs, and compare the rest as etcd does. Return it, or what is wrong."""
    own = _urls(config.advertise_peer_urls)
    found = next((member for member in description.members if _urls(member.peer_urls) == own), None)
    where = f"cluster {description.cluster_id:x}"
    if found is None:
        flag = f"--peer-urls {','.join(sorted(own))}"
        return None, [
            f"no member of {where} has the peer URLs of this one, {urls_of_members([own])}: add it first "
            f"(quorumlog member add {config.name} {flag}). Its members are {_listed(description)}"
        ]
    if found.incarnation:
        return None, [
            f"member {found.node_id:x} of {where} was started before, with another data directory than "
            f"{config.data_dir}: its votes and acknowledged writes are in that one. Start it there; if that "
            f"is lost, put a new member in its place (quorumlog member replace {found.node_id:x} ...)"
        ]
    given = {_urls(member.peer_urls) for member in config.members.values()}
    if len(given) != len(description.members):
        return None, [
            f"--initial-cluster: member count is unequal: it names {len(given)}, and {where} has "
            f"{len(description.members)}: {_listed(description)}"
        ]
    if unknown := given - {_urls(member.peer_urls) for member in description.members}:
        return None, [
            f"--initial-cluster: no member of {where} has the peer URLs {urls_of_members(unknown)}; "
            f"its members are {_listed(description)}"
        ]
    return found, []


def _make_directory(
    config: ServeConfig, description: ClusterDescription, own: DescribedMember
) -> DataDirectory:
    if description.application:
        try:
            os.makedirs(config.data_dir, exist_ok=True)
            write_base(config.data_dir, description.application)
        except OSError as error:
            raise StorageError(
                f"the data directory {config.data_dir} cannot be made: {error.strerror or error}"
            ) from error
        except ValueError as error:
            raise StorageError(
                f"cluster {description.cluster_id:x} says that it was restored, in a way that this version "
                f"does not know ({error}): use the version of its members"
            ) from error
    names = {_urls(member.peer_urls): member.name for member in config.members.values()}
    directory = DataDirectory.open(
        config.data_dir,
        cluster_id=description.cluster_id,
        node_id=own.node_id,
        members={
            member.node_id: InitialMember(
                names.get(_urls(member.peer_urls), f"{member.node_id:x}"), member.peer_urls
            )
            for member in description.initial
        },
        is_joining=True,
    )
    logger.info(
        "joins cluster %x as member %x (%s)",
        description.cluster_id,
        own.node_id,
        "learner" if own.is_learner else "voter",
    )
    return directory


def _urls(urls: Iterable[str]) -> frozenset[str]:
    return frozenset(urls)


def _listed(description: ClusterDescription) -> str:
    return urls_of_members(member.peer_urls for member in description.members)
