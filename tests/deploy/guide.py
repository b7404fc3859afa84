"""Types the manual's commands for a deployment as they are printed, on a workstation with eight hosts."""

import json
import re
import ssl
import sys
from pathlib import Path

from tests.deploy.containers import Engine, running_engine
from tests.deploy.hosts import Hosts
from tests.deploy.workstation import Workstation, commands, workstation
from tests.docs.pages import Page
from tests.support.cluster import netns

COMMANDS_MAX = 10
ADDRESSES = [f"10.0.0.{number}" for number in (*range(1, 8), 9)]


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
    with workstation(engine, ADDRESSES) as (you, hosts):
        set_up(you, hosts)
        check_the_archive(you)
        add_an_application(you)
        open_the_metrics_port_later(you, hosts)
        use_one_name(you, engine)
        change_addresses(you, hosts)
        add_hosts(you, engine)
        renew(you, hosts)
        assert all(member.poll() is None for member in hosts.members.values())


if __name__ == "__main__":
    netns.enter()
    with running_engine(Path(sys.argv[1]).absolute()) as running:
        follow_the_guide(running)
