"""Machines on which only the server is installed, each with its own address, /etc, /opt and /var/lib.

Three programs are stand-ins. `ssh` runs its command in the namespaces of a machine. `useradd` gives the new
user the id of the test. `systemctl` stops a unit at once, but only notes that one is enabled, and
`Hosts.start_units` acts on that.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from quorumlog_cli.cluster.child import start_child
from tests.deploy.containers import Engine

_PROGRAMS = Path(sys.executable).parent
_STAND_INS = {
    "ssh": 'exec "$(dirname "$0")/../${1#root@}/enter" sh -c "$2"',
    "useradd": 'echo "${!#}:x:0:0::/:/bin/false" >>/etc/passwd; echo "${!#}:x:0:" >>/etc/group',
    "systemctl": '[[ $* != "enable --now --no-block "* ]] || echo "$4" >/etc/enabled\n'
    "[[ $1 == stop ]] && : >/etc/stopped && [[ -e /etc/pid ]] && kill $(</etc/pid) || exit 0\n"
    "while ps -o stat= $(</etc/pid) | grep -qv Z; do sleep 0.1; done",
}
_INSTALLED = ("etc/quorumlog*", "etc/enabled", "etc/systemd/system/*", "var/lib/*")


class Hosts:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._directory = engine.directory / "machines"
        self.members: dict[str, subprocess.Popen[bytes]] = {}
        for name, text in _STAND_INS.items():
            _write_script(self._directory / "bin" / name, text)
        self.environment = {"PATH": f"{self._directory / 'bin'}:{_PROGRAMS}:{os.environ['PATH']}"}
        # The interpreter may be in /opt, so a machine has links to what is really there.
        (self._directory / "opt").mkdir()
        subprocess.run(["mount", "-n", "--rbind", "/opt", self._directory / "opt"], check=True)

    def add(self, address: str) -> None:
        """Add a machine. The test reaches all addresses of 10.0.0.0/24."""
        networks, root = self._engine.networks, self._directory / address
        prefix = networks.prefix(networks.add())
        subprocess.run(["ip", "address", "replace", "10.0.0.254/24", "dev", "peers"], check=True)
        subprocess.run([*prefix, "ip", "address", "add", f"{address}/24", "dev", "peers"], check=True)
        for path in ("etc/systemd/system", "opt/quorumlog/bin", "var/lib"):
            (root / path).mkdir(parents=True)
        (root / "etc/passwd").write_text("root:x:0:0::/admin:/bin/sh\n")
        (root / "etc/group").write_text("root:x:0:\n")
        (root / "etc/hosts").hardlink_to(self._engine.directory / "hosts")
        shutil.copy("/etc/ld.so.cache", root / "etc")
        for name in set(os.listdir("/opt")) - {"quorumlog"}:
            (root / "opt" / name).symlink_to(self._directory / "opt" / name)
        (root / "opt/quorumlog/bin/quorumlog").symlink_to(_PROGRAMS / "quorumlog")
        mounts = [
            shlex.join(["mount", "-n", "--bind", str(root / each), f"/{each}"])
            for each in ("var/lib", "opt", "etc")
        ]
        script = "; ".join([*mounts, "cd /", 'exec "$@"'])
        _write_script(
            root / "enter",
            f'exec {shlex.join([*prefix, "unshare", "--mount", "sh", "-ec", script, "sh"])} "$@"',
        )

    def switch_off(self, address: str) -> None:
        self.path(address, "/etc/enabled").unlink()
        self._stop_unit(address)

    def wipe(self, address: str, *, only: str = "") -> None:
        """Cut a machine's power. Delete one directory, or all that was installed on it, and its log."""
        if member := self.members.pop(address, None):
            member.kill()
            member.wait()
            self.path(address, "/etc/pid").unlink()
        (self._engine.directory / f"{address}.log").write_text("")
        for pattern in [only.lstrip("/")] if only else _INSTALLED:
            for path in list(self.path(address, "").glob(pattern)):
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    def move_disk(self, old: str, new: str) -> None:
        """Give a machine the installation and the data of one that is switched off."""
        for path in ("/etc/quorumlog.toml", "/etc/quorumlog", "/var/lib/quorumlog"):
            self.path(old, path).rename(self.path(new, path))

    def _stop_unit(self, address: str) -> None:
        if member := self.members.pop(address, None):
            member.terminate()
            member.wait()
            self.path(address, "/etc/pid").unlink()

    def path(self, address: str, path: str) -> Path:
        """Return where the test finds a file of a machine."""
        return self._directory / address / path.lstrip("/")

    def start_units(self) -> None:
        """Start each unit that is enabled, and does not run yet."""
        for stopped in list(self._directory.glob("*/etc/stopped")):
            stopped.unlink()
            self._stop_unit(stopped.parents[1].name)
        for enabled in sorted(self._directory.glob("*/etc/enabled")):
            address = enabled.parents[1].name
            if address not in self.members:
                unit = self.path(
                    address, f"/etc/systemd/system/{enabled.read_text().strip()}.service"
                ).read_text()
                [command] = re.findall("^ExecStart=(.*)", unit, re.MULTILINE)
                files = re.findall("^EnvironmentFile=(.*)", unit, re.MULTILINE)
                variables = [line for file in files for line in self.path(address, file).read_text().split()]
                self.members[address] = start_child(
                    [str(self.path(address, "enter")), "env", *variables, *command.split()],
                    self._engine.directory / f"{address}.log",
                    self.environment,
                )
                self.path(address, "/etc/pid").write_text(str(self.members[address].pid))

    def stop(self) -> None:
        for member in self.members.values():
            member.kill()
            member.wait()


def _write_script(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/usr/bin/env bash\n{text}\n")
    path.chmod(0o755)
