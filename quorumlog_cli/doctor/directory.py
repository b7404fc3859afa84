"""Diagnoses a member's data directory, predicting what would happen at its next start."""

import errno
import os
import shlex
from collections.abc import Iterator, Mapping
from typing import Final

from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.members import diagnose_quarantine_dirs
from quorumlog_server.files import set_aside
from quorumlog_server.files.disk_reserve import free_bytes
from quorumlog_server.files.interrupted import unfinished
from raft import Inspection

SPACE_BYTES_MIN: Final = 1 << 30

_ADVICE: Final[Mapping[str, tuple[str, Section]]] = {
    "recovering": (
        "Start it: it recovers the lost data from the others. A cluster's only member will not start: "
        "put the segment back, restore a backup, or continue with the remaining data: quorumlog "
        "force-new-cluster. Check its disk.",
        Section.RECOVERING,
    ),
    "damaged": (
        "Set this directory aside. If the other members have the data, replace this one with a new member "
        "on an empty data directory (quorumlog member replace). If there are no others, save the state: "
        "quorumlog snapshot save FILE --without-log --data-dir DIR",
        Section.DAMAGED,
    ),
    "unknown": (
        "The member is running, and changed its log while it was read. Run doctor again.",
        Section.DAMAGED,
    ),
}

_CORRUPT_IDENTITY_ADVICE: Final = (
    "Restore this file from a copy. If there is none, set this directory aside, and replace this member with "
    "a new one that has an empty data directory: quorumlog member replace"
)


_EACCES: Final = os.strerror(errno.EACCES)
_PERMISSION_ADVICE: Final = (
    "Run doctor again as the member's user, or as root. If the member does not start for the same "
    "reason, somebody has run it as another user: restore the files' ownership with `chown -R`."
)


def diagnose(inspection: Inspection) -> list[Finding]:
    if unfinished(inspection.path) is not None:  # skip the log check, which would report false damage
        interrupted = Finding(
            inspection.path,
            "force-new-cluster was interrupted here",
            f"Run it again: quorumlog force-new-cluster --data-dir {shlex.quote(str(inspection.path))}",
            Section.MAJORITY_LOST,
        )
        return [interrupted, *_check_space(inspection.path)]
    if set_aside.is_unfinished(inspection.path):  # the same goes for an interrupted quarantine
        return [*diagnose_quarantine_dirs(inspection.path), *_check_space(inspection.path)]
    return [
        *_check_log(inspection),
        *_check_membership(inspection),
        *diagnose_quarantine_dirs(inspection.path),
        *_check_space(inspection.path),
    ]


def _check_log(inspection: Inspection) -> Iterator[Finding]:
    verdict = inspection.verdict.value
    if verdict in _ADVICE:
        detail = (
            "; ".join(_strip_advice(fault.path, fault.text) for fault in inspection.findings)
            or "it lost its tail"
        )
        if any(fault.kind == "CorruptIdentity" for fault in inspection.findings):
            yield Finding(inspection.path, detail, _CORRUPT_IDENTITY_ADVICE, Section.DAMAGED)
            return
        if any(fault.kind == "Unreadable" and _EACCES in fault.text for fault in inspection.findings):
            yield Finding(inspection.path, detail, _PERMISSION_ADVICE)
            return
        yield Finding(
            inspection.path, f"the log is {verdict}: {detail}", *_ADVICE[verdict], verdict != "unknown"
        )


def _strip_advice(path: str, text: str) -> str:
    """Remove the advice from a startup error: it assumes that there are other members."""
    text = text.partition(" What to do: ")[0]
    return text if path in text else f"{path}: {text}"


def _check_membership(inspection: Inspection) -> Iterator[Finding]:
    if inspection.directory is not None and inspection.directory.is_removed:
        yield Finding(
            inspection.path,
            "this member was removed from its cluster",
            "To rejoin the cluster, set the directory aside, and add a member: quorumlog member add",
            Section.SHRINKING,
        )


def _check_space(path: str) -> Iterator[Finding]:
    if (free := free_bytes(path)) < SPACE_BYTES_MIN:
        yield Finding(
            path,
            f"its disk has {free / 1e6:,.0f} MB left",
            "Free some space: a member cannot write to a full disk.",
            Section.NO_SPACE,
        )
