"""Types the manual's commands for a deployment as they are printed, on a workstation with eight hosts."""

from __future__ import annotations

import json
import re
import socket
import ssl
import sys
import time
from contextlib import closing
from pathlib import Path

from quorumlog_cli.console.exits import Exit
from tests.deploy.containers import Engine, running_engine
from tests.deploy.hosts import Hosts
from tests.docs.pages import Page
from tests.docs.shell import Result, Shell
from tests.support.cluster import netns
from tests.support.cluster.cluster import HANG_S

COMMANDS_MAX = 10
ADDRESSES = [f"10.0.0.{number}" for number in (*range(1, 8), 9)]


def commands(page: str, heading: str) -> list[str]:
    """Return the commands of a section. Each line is one simple command, so that counting them is honest."""
    _, level, rest = re.split(rf"\n(##+) {heading}\n", Page.read(f"docs/{page}.md").text)
    text = re.split(rf"\n#{{2,{len(level)}}} ", rest)[0]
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


def set_up(you: Workstation, hosts: Hosts) -> None:
    lines = commands("operations/deploy", "On three machines")
    assert len(lines) <= COMMANDS_MAX
    assert "OK\n" in you.follow(lines)

    you.is_refused("quorumlog get greeting", "permission denied")
    you.is_refused("quorumlog get greeting --user root --password wrong", "invalid user ID or password")
    you.is_refused("QUORUMLOG_CERT= QUORUMLOG_KEY= quorumlog get greeting --user root", "certificate")
    you.is_refused("QUORUMLOG_COORDINATOR_TOKEN= quorumlog tx list", "token")
    you.type("quorumlog tx list")
    for name in ("member.key", "tokens"):
        assert hosts.path(ADDRESSES[0], f"/etc/quorumlog/{name}").stat().st_mode & 0o777 == 0o640

    python = hosts.path(ADDRESSES[0], "/opt/quorumlog/bin/python")
    python.symlink_to("/admin/.local/share/uv/python/bin/python3")
    you.is_refused("quorumlog-config/hosts/n1/install.sh root@10.0.0.1", "in a home directory")
    python.unlink()


def check_the_archive(you: Workstation) -> None:
    """A member says that the archive is up to date. Neither is installed on the other's machine."""
    metric = "curl -sf --noproxy '*' http://10.0.0.{}:2381/metrics | grep '^quorumlog_last_archived.* [1-9]'"
    you.type(f"until {' || '.join(metric.format(host) for host in (1, 2, 3))}; do sleep 0.5; done")
    you.type("ssh root@10.0.0.9 'quorumlog snapshot status /var/lib/quorumlog-archive --fail-if-silent 1m'")
    you.is_refused("quorumlog-config/clients/archive-host/install.sh root@10.0.0.1", "has a member")
    you.is_refused("quorumlog-config/hosts/n1/install.sh root@10.0.0.9", "has an archive")


def add_an_application(you: Workstation) -> None:
    you.follow(commands("operations/security", "Users and roles"))
    you.type("quorumlog put config/colour blue")
    as_app = (
        "(unset QUORUMLOG_USER; cp -r quorumlog-config/clients/app 'a b' && source 'a b/env' && cd / && {})"
    )
    assert "blue" in you.type(as_app.format("quorumlog get config/colour"))
    you.is_refused(as_app.format("quorumlog put config/colour red"), "permission denied")
    you.is_refused(as_app.format("quorumlog tx list"), "token")


def add_hosts(you: Workstation, engine: Engine) -> None:
    you.follow(commands("reference/deployment", "Add a host"))
    engine.publish([("10.0.0.5", "db5.example")])
    you.follow(
        ["quorumlog configure db5.example", "quorumlog-config/hosts/db5.example/install.sh root@10.0.0.5"]
    )
    for host in ("10.0.0.4", "db5.example"):
        you.wait_until_serving(host)
        assert host in you.type("(source quorumlog-config/clients/admin/env; echo $QUORUMLOG_ENDPOINTS)")


def scrape(you: Workstation) -> None:
    [targets] = re.findall(r"- targets: (.*)", Page.read("docs/operations/monitoring.md").text)
    for target in json.loads(targets):
        you.type(f"curl -sf --noproxy '*' http://{target}/metrics | grep ^etcd_server_has_leader")


def open_the_metrics_port_later(you: Workstation, hosts: Hosts) -> None:
    address, folder = ADDRESSES[0], "quorumlog-config/hosts/n1"
    you.type(f"sed -i /^listen-metrics-urls/d {folder}/quorumlog.toml")
    you.type(f"{folder}/install.sh --replace-settings root@{address}")
    you.wait_until_serving(address)
    before = hosts.path(address, "/etc/quorumlog.toml").read_text()
    assert "> listen-metrics-urls" in you.follow(commands("reference/deployment", "Open the metrics port"))
    assert hosts.path(address, "/etc/quorumlog.toml.~2~").read_text() == before
    you.wait_until_serving(address)
    scrape(you)


def use_one_name(you: Workstation, engine: Engine) -> None:
    engine.publish([(ADDRESSES[0], "db.example")])
    you.follow(commands("reference/deployment", "Use a load balancer"))
    you.wait_until_serving("db.example")


def change_addresses(you: Workstation, hosts: Hosts) -> None:
    moved, lost = you.member_id("n3"), you.member_id("n2")
    hosts.switch_off("10.0.0.3")
    hosts.move_disk("10.0.0.3", "10.0.0.6")
    you.follow(commands("reference/deployment", "Move a host"))
    you.wait_until_serving("10.0.0.6")

    hosts.switch_off("10.0.0.2")
    you.wait_until_serving("10.0.0.1")  # n2 may have been the leader
    you.follow(commands("reference/deployment", "Replace a lost host"))
    you.wait_until_serving("10.0.0.7")
    assert "n3=https://10.0.0.6:2380" in you.follow(
        commands("reference/deployment", "Update the other hosts")
    )
    you.wait_until_serving("10.0.0.1")
    you.type("quorumlog doctor")
    assert you.member_id("n3") == moved and you.member_id("n2") != lost


def renew(you: Workstation, hosts: Hosts) -> None:
    address = ADDRESSES[0]
    settings = hosts.path(address, "/etc/quorumlog.toml")
    settings.write_text(edited := f'{settings.read_text()}log-level = "info"\n')
    before = you.certificate_at(address)

    output = you.follow(commands("operations/deploy", "Renew the certificates"))
    assert "replaced /etc/quorumlog/member.crt" in output and "kept /etc/quorumlog.toml" in output
    assert "replaced /etc/quorumlog-archive/client.crt" in output
    assert "db5.example" in hosts.path("10.0.0.9", "/etc/quorumlog-archive.env").read_text()
    you.is_refused(f"quorumlog-config/hosts/n2/install.sh root@{address}", "has another member")
    renewed = ssl.PEM_cert_to_DER_cert((you.directory / "quorumlog-config/hosts/n1/member.crt").read_text())
    assert before != renewed == you.certificate_at(address) and settings.read_text() == edited
    assert "hello" in you.type(f"quorumlog get greeting --endpoints {address}:2379")


def follow_the_guide(engine: Engine) -> None:
    hosts = Hosts(engine)
    for address in ADDRESSES:
        hosts.add(address)
    directory = engine.directory / "workstation"
    directory.mkdir()
    (directory / "password").write_text("correct horse\n")
    variables = hosts.environment | {"QUORUMLOG_PASSWORD_FILE": str(directory / "password")}
    with closing(Shell(directory, variables, logs=directory)) as shell:
        shell.run(f'quorumlog() {{ command quorumlog --timeout {HANG_S / 2} "$@"; }}')  # for a busy machine
        you = Workstation(directory, shell, hosts)
        try:
            set_up(you, hosts)
            check_the_archive(you)
            add_an_application(you)
            open_the_metrics_port_later(you, hosts)
            use_one_name(you, engine)
            change_addresses(you, hosts)
            add_hosts(you, engine)
            renew(you, hosts)
            assert all(member.poll() is None for member in hosts.members.values())
        finally:
            hosts.stop()


if __name__ == "__main__":
    netns.enter()
    with running_engine(Path(sys.argv[1]).absolute()) as running:
        follow_the_guide(running)
