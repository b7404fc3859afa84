"""An operator's workstation, on which the manual's commands are typed as they are printed."""

import json
import re
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from quorumlog_cli.console.exits import Exit
from tests.deploy.containers import Engine
from tests.deploy.hosts import Hosts
from tests.docs.pages import Page
from tests.docs.shell import Result, Shell
from tests.support.cluster.cluster import HANG_S


def commands(page: str, heading: str, *, with_subsections: bool = True) -> list[str]:
    """Return the commands of a section. Each line is one simple command, so that counting them is honest."""
    _, level, rest = re.split(rf"\n(##+) {heading}\n", Page.read(f"docs/{page}.md").text)
    text = re.split(rf"\n#{{2,{len(level) if with_subsections else 6}}} ", rest)[0]
    blocks = Page(page, text).blocks()
    lines = [line.partition("  #")[0].strip() for _, block in blocks for line in block.splitlines()]
    assert lines and all(re.fullmatch(r"[\w ./:=@-]+", line) for line in lines), lines
    return lines


class Workstation:
    def __init__(self, directory: Path, shell: Shell, hosts: Hosts) -> None:
        self.directory, self._shell, self._hosts = directory, shell, hosts

    def type(self, line: str) -> str:
        """Run a command that must succeed. There is no terminal, so passwords come from a file."""
        result = self._run(f"{line} < password" if line == "quorumlog user add root" else line)
        assert result.status == 0, f"$ {line}\n{result.output}"
        self._hosts.start_units()
        return result.output

    def follow(self, lines: list[str]) -> str:
        return "".join(map(self.type, lines))

    def wait_until_serving(self, host: str) -> None:
        """Wait for a linearizable read, which a learner would refuse."""
        self.type(f"until quorumlog get greeting --endpoints {host}:2379 | grep hello; do sleep 0.5; done")

    def member_id(self, name: str) -> int:
        members = json.loads(self.type("quorumlog members -o json"))["members"]
        [found] = (each["ID"] for each in members if each["name"] == name)
        return found

    def is_refused(self, line: str, reason: str) -> None:
        result = self._run(line, until=reason)
        assert result.status != 0 and reason in result.output, f"$ {line}\n{result.output}"

    def _run(self, line: str, until: str | None = None) -> Result:
        """Repeat a command while the members are starting, as the guide says, or electing a leader."""
        deadline, may_be_applied = time.monotonic() + HANG_S, False
        while True:
            status, output = result = self._shell.run(line)
            if may_be_applied and "already exists" in output:
                return Result(0, output)
            may_be_applied |= status == Exit.UNKNOWN
            is_early = status in (Exit.UNAVAILABLE, Exit.UNKNOWN) or "unhealthy cluster" in output
            is_early |= status != 0 and line.startswith("quorumlog doctor")
            if not is_early or (until and until in output) or time.monotonic() > deadline:
                return result
            time.sleep(0.2)

    def certificate_at(self, address: str) -> bytes:
        admin = self.directory / "quorumlog-config/clients/admin"
        context = ssl.create_default_context(cafile=admin / "members-ca.crt")
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_cert_chain(admin / "client.crt", admin / "client.key")
        with (
            socket.create_connection((address, 2379), HANG_S) as plain,
            context.wrap_socket(plain, server_hostname=address) as secure,
        ):
            return secure.getpeercert(binary_form=True) or b""


@contextmanager
def workstation(engine: Engine, addresses: list[str]) -> Iterator[tuple[Workstation, Hosts]]:
    hosts = Hosts(engine)
    for address in addresses:
        hosts.add(address)
    directory = engine.directory / "workstation"
    directory.mkdir()
    (directory / "password").write_text("correct horse\n")
    variables = hosts.environment | {"QUORUMLOG_PASSWORD_FILE": str(directory / "password")}
    with closing(Shell(directory, variables, logs=directory)) as shell:
        shell.run(f'quorumlog() {{ command quorumlog --timeout {HANG_S / 2} "$@"; }}')  # for a busy machine
        try:
            yield Workstation(directory, shell, hosts), hosts
        finally:
            hosts.stop()
