"""Makes the disks of real processes fail: strace injects errors and delays, and file systems have a
limited size.

strace attaches to a running member and makes system calls fail or wait, but only on chosen files. So the
disk of the log fails, and sockets and error messages still work. A system call with an injected error is
not executed, as if the disk had taken nothing. `limit_size` makes writes of which the disk takes only a
part.

A Mount exists in a mount namespace that a process of the test holds. The mounts of the machine do not
change, and the kernel removes the namespace with that process. This module needs strace, unshare and
nsenter (setup.sh installs them), and root or unprivileged user namespaces.
"""

import contextlib
import os
import re
import resource
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple

from tests.support.cluster.cluster import ClusterError, LocalCluster, Member, wait_until

COMMAND_TIMEOUT_S: Final = 10.0
FATAL: Final = 1
"""The exit status of `serve` after a fatal error."""
CALLS: Final = "write,pwrite64,fdatasync,fsync"
_INJECTED: Final = re.compile(r"\((INJECTED|DELAYED)[^)]*\)")
_CALL: Final = re.compile(r"(?P<thread>\d+) +\w+\((?P<fd>\d+)")


class Injection:
    """Runs strace on a running member. Use it as an async context manager: strace is attached inside the
    block."""

    def __init__(self, cluster: LocalCluster, member: Member, inject: str, paths: Sequence[Path]) -> None:
        """`inject`: a value for this option of strace, for example `fdatasync:error=EIO:when=1`. It
        affects and counts only calls on `paths`."""
        self._cluster = cluster
        self._member = member
        self._trace = member.log_path.with_suffix(".trace")
        self._log = member.log_path.with_suffix(".strace")
        self._command = [*_strace(CALLS, inject, paths), "-o", str(self._trace), "-p", str(member.pid)]
        self._process: subprocess.Popen[bytes] | None = None

    async def __aenter__(self) -> Injection:
        self._trace.unlink(missing_ok=True)
        self._process = self._cluster.spawn(self._command, self._log)
        await wait_until(self._is_attached, f"strace is attached:\n{self._said()}")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        process = self._process
        assert process is not None
        if self._member.is_running:
            # SIGKILL, because strace would otherwise wait for the end of its delays. The kernel detaches it.
            process.kill()
        process.wait(COMMAND_TIMEOUT_S)

    async def _is_attached(self) -> bool:
        assert self._process is not None
        if self._trace.exists() and _INJECTED.search(self._trace.read_text()):
            return True  # the fault has occurred, and may have ended the member
        if self._process.poll() is not None:
            raise ClusterError(f"strace has ended:\n{self._said()}")
        tracers = set()
        for task in Path(f"/proc/{self._member.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                lines = (task / "status").read_text().splitlines()
                tracers |= {line.split()[1] for line in lines if line.startswith("TracerPid:")}
        return "0" not in tracers

    def _said(self) -> str:
        return self._log.read_text() if self._log.exists() else ""

    def calls_after_the_fault(self) -> list[str]:
        """Return the calls after the first injected fault, by the thread that had it or on the same file.

        The log and its high-water file each have a thread. One may begin a call while the other's fails.
        """
        lines = self._trace.read_text().splitlines()
        calls = [_CALL.match(line) for line in lines]
        for number, line in enumerate(lines):
            if _INJECTED.search(line):
                # If calls overlap, strace prints the start of one and its result on separate lines.
                thread = line.split()[0]
                failed = [call for call in calls[: number + 1] if call and call["thread"] == thread][-1]
                later = filter(None, calls[number + 1 :])
                return [
                    call.string for call in later if call["thread"] == thread or call["fd"] == failed["fd"]
                ]
        raise ClusterError("nothing was injected:\n" + "\n".join(lines[-20:]))


def tool(name: str) -> str:
    """Return the path of a command."""
    path = shutil.which(name)
    assert path, f"{name} is needed (./setup.sh dev installs it)"
    return path


def refusing(path: Path, error: str, trace: Path) -> tuple[str, ...]:
    """Return the words to put before the command line of a member so that it cannot open `path`."""
    return (*_strace("openat", f"openat:error={error}", [path]), "--seccomp-bpf", "-o", str(trace))


def _strace(calls: str, inject: str, paths: Sequence[Path]) -> list[str]:
    only = [word for path in paths for word in ("-P", str(path))]
    return [tool("strace"), "-f", "-qq", *only, "-e", f"trace={calls}", "-e", f"inject={inject}"]


def log_files(member: Member) -> list[Path]:
    """Return all files in the log directory of the member."""
    return sorted(path for path in (member.data_dir / "log").iterdir() if path.is_file())


def state_logs(member: Member) -> list[Path]:
    """Return the files to which LevelDB appends applied changes."""
    return sorted((member.data_dir / "state").glob("slot-*/*.log"))


def limit_size(member: Member, room_bytes: int) -> None:
    """Let no file of the member grow beyond the data in its newest segment plus `room_bytes`.

    The kernel shortens a write that crosses this limit and refuses the next ones, like a disk that
    becomes full during a write.
    """
    newest = max(
        path for path in log_files(member) if path.suffix == ".segment" and path.read_bytes()[:1] != b"\0"
    )
    used_bytes = len(newest.read_bytes().rstrip(b"\0"))
    hard = resource.prlimit(member.pid, resource.RLIMIT_FSIZE)[1]
    resource.prlimit(member.pid, resource.RLIMIT_FSIZE, (used_bytes + room_bytes, hard))


class Mount:
    """A file system of limited size at `path`. Only processes started with `prefix` see it."""

    def __init__(self, cluster: LocalCluster, path: Path, size_bytes: int) -> None:
        self._path = path
        path.mkdir(parents=True)
        script = 'mount -t tmpfs -o size="$1" bad-disk "$0" && echo mounted && exec sleep infinity'
        as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
        log = path.with_suffix(".mount")
        self._log = log
        self._process = cluster.spawn(
            [
                *(tool("unshare"), *as_root, "--mount", "--propagation", "private"),
                *(tool("sh"), "-c", script, str(path), str(size_bytes)),
            ],
            log,
        )
        users = [] if os.geteuid() == 0 else ["--user", "--preserve-credentials"]
        self.prefix = (tool("nsenter"), f"--target={self._process.pid}", "--mount", *users)

    async def __aenter__(self) -> Mount:
        async def mounted() -> bool:
            if self._process.poll() is not None:
                raise ClusterError(f"no mount: {self._log.read_text()}")
            return "mounted" in self._log.read_text()

        await wait_until(mounted, "the file system is there")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.wait(COMMAND_TIMEOUT_S)

    @property
    def inside(self) -> Path:
        """The directory as the members see it."""
        return Path("/proc", str(self._process.pid), "root", self._path.relative_to("/"))

    def remount(self, options: str) -> None:
        """Change the file system. `options`: for example `size=1000000` or `ro`."""
        command = [*self.prefix, "mount", "-o", f"remount,{options}", str(self._path)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
        if done.returncode:
            raise ClusterError(f"{' '.join(command)}: {done.stderr}")


class Fault(NamedTuple):
    """A disk fault, and the words that the member's error must contain."""

    name: str
    inject: str
    files: Callable[[Member], list[Path]]
    says: str


SYNC_FAILS = Fault("a sync fails once", "fdatasync:error=EIO:when=1", log_files, "Input/output error")
NO_ROOM = Fault("no room for a write", "pwrite64:error=ENOSPC:when=2", log_files, "No space left on device")
STATE_FULL = Fault(
    "no room for the state", "write:error=ENOSPC:when=2", state_logs, "No space left on device"
)
FAULTS: Final = (
    SYNC_FAILS,
    Fault("a later sync fails", "fdatasync:error=EIO:when=5", log_files, "Input/output error"),
    Fault("a write fails once", "pwrite64:error=EIO:when=2", log_files, "Input/output error"),
    NO_ROOM,
    Fault("no more writes", "pwrite64:error=EROFS:when=1+", log_files, "Read-only file system"),
    STATE_FULL,
    Fault("the state fails", "write:error=EIO:when=3", state_logs, "Input/output error"),
)


async def strike(cluster: LocalCluster, index: int, fault: Fault) -> None:
    """Inject `fault` into a member under load, and return when the member has ended as it should."""
    member = cluster.members[index]
    since = member.log_path.stat().st_size
    async with Injection(cluster, member, fault.inject, fault.files(member)) as injection:
        await ended(cluster, index, fault.says, since=since)
    if fault.files is log_files:
        # After a failed sync, nobody knows what is on the disk, and a second sync would wrongly succeed.
        later = injection.calls_after_the_fault()
        assert not later, f"{fault.name}, and after that: {later}"


async def hang(cluster: LocalCluster, index: int, call: str, files: Sequence[Path], says: str) -> str:
    """Let `call` on `files` hang until the member ends because of it. Return its output."""
    member = cluster.members[index]
    since = member.log_path.stat().st_size
    async with Injection(cluster, member, f"{call}:delay_enter=300s:when=1", files):

        async def has_said() -> bool:
            return b"quorumlog serve: " in member.log_path.read_bytes()[since:]

        await wait_until(has_said, "it says that it ends")
    # The member ends only after strace detaches, like a process with a thread that waits for a disk.
    return await ended(cluster, index, says, since=since)


async def cut_short(cluster: LocalCluster, index: int) -> None:
    """Like `strike`, but only a part of a write reaches the disk."""
    member = cluster.members[index]
    since = member.log_path.stat().st_size
    limit_size(member, 1500)
    await ended(cluster, index, "File too large", since=since)


async def ended(cluster: LocalCluster, index: int, says: str, *, since: int) -> str:
    """Wait until a member has ended by itself as it should. Return its output from position `since` on."""
    member = cluster.members[index]
    status = await cluster.wait_exit(index)
    text = member.log_path.read_bytes()[since:].decode()
    assert status == FATAL, f"status {status}, and says:\n{text}"
    assert "Traceback" not in text, text
    (last,) = [line for line in text.splitlines() if line.startswith("quorumlog serve: ")]
    assert says in last and str(member.data_dir) in last and "What to do: " in last, last
    return text
