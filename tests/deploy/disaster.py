"""Follows the manual through the loss of all hosts, with TLS, users, an ack policy and a running client."""

import asyncio
import itertools
import json
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.client import Client, ClientError
from tests.deploy.containers import Engine, running_engine
from tests.deploy.hosts import Hosts
from tests.deploy.workstation import Workstation, commands, workstation
from tests.soak.common import say
from tests.support.cluster import netns
from tests.support.cluster.cluster import HANG_S

COMMANDS_MAX = 5
NAMES = ("n1", "n2", "n3")
OLD, NEW = ([f"10.0.0.{first + offset}" for offset in range(3)] for first in (1, 4))
ARCHIVER = "10.0.0.9"
ARCHIVE = "/var/lib/quorumlog-archive"
DATA = "/var/lib/quorumlog"
POLICY = "--require zone:2 --wait-timeout 30000ms"


def until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 2 * HANG_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.2)
    say(what)


class Application:
    """One client, which keeps its first certificate. It knows the old and the new addresses."""

    def __init__(self, folder: Path) -> None:
        names = {"cacert": "members-ca.crt", "cert": "client.crt", "key": "client.key"}
        self._files = {option: str(folder / name) for option, name in names.items()}
        self._is_stopped = False
        self.revisions: dict[str, int] = {}

    async def _write(self) -> None:
        async with Client([f"https://{host}:2379" for host in OLD + NEW], **self._files) as client:
            for number in itertools.count():
                if self._is_stopped:
                    return
                with suppress(ClientError):
                    self.revisions[f"app/{number}"] = (await client.put(f"app/{number}", "")).header.revision
                await asyncio.sleep(0.2)

    @contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=lambda: asyncio.run(self._write()))
        thread.start()
        try:
            yield
        finally:
            self._is_stopped = True
            thread.join()

    def wait_for_write(self, after: str) -> None:
        count = len(self.revisions)
        until(lambda: len(self.revisions) > count + 1, f"the client writes after {after}")


class Site:
    def __init__(self, you: Workstation, hosts: Hosts, logs: Path) -> None:
        self.you, self.hosts, self._logs = you, hosts, logs

    def install(self, addresses: list[str], option: str = "", top: str = "quorumlog-config") -> str:
        pairs = zip(NAMES, addresses, strict=True)
        return self.you.follow([f"{top}/hosts/{name}/install.sh {option} root@{at}" for name, at in pairs])

    def wipe(self, *addresses: str) -> None:
        for address in addresses:
            self.hosts.wipe(address)

    def wait_for_log(self, addresses: list[str], text: str) -> None:
        logs = [self._logs / f"{address}.log" for address in addresses]
        until(lambda: all(text in log.read_text() for log in logs), f"the hosts log {text!r}")

    def wait_for_doctor(self, text: str) -> None:
        self.you.type(f"until (quorumlog doctor 2>&1 || true) | grep '{text}'; do sleep 0.5; done")
        say(f"doctor says {text!r}")

    def keys(self) -> set[str]:
        return set(self.you.type("quorumlog get app/ --prefix --keys-only").split())

    def labels(self) -> dict[str, str]:
        shown = self.you.type("quorumlog ack show")
        return dict(re.findall(r" (n\d) .*zone=(\w+)", shown))

    def old_data(self, addresses: list[str]) -> list[str]:
        return [path.name for at in addresses for path in self.hosts.path(at, DATA).glob("*-[0-9]")]

    def wait_until_archived(self) -> None:
        revision = json.loads(self.you.type("quorumlog put last write -o json"))["header"]["revision"]
        status = f"ssh root@{ARCHIVER} 'quorumlog snapshot status {ARCHIVE} -o json' 2>/dev/null || true"

        def has_it() -> bool:
            spans = json.loads(self.you.type(status) or "{}").get("spans")
            return bool(spans and spans[-1]["to"] and spans[-1]["to"]["revision"] >= revision)

        until(has_it, "the archive is up to date")


def set_up(site: Site) -> None:
    you = site.you
    you.follow(commands("operations/deploy", "On three machines"))
    you.follow(commands("operations/security", "Users and roles"))
    you.type("quorumlog role add writer && quorumlog role grant-permission writer readwrite app/ --prefix")
    you.type("quorumlog user grant-role app writer")
    for name, zone in zip(NAMES, "abc", strict=True):
        you.type(f"quorumlog ack labels {name} zone={zone}")
    you.type(f"quorumlog ack set {POLICY}")


def lose_everything(site: Site) -> None:
    """The folders found no second cluster, unless asked to. Then the archiver refuses it."""
    site.wipe(*OLD)
    site.install(OLD)
    site.wait_for_log(OLD, "The cluster needs a restore")
    assert not any(site.hosts.path(address, f"{DATA}/identity.json").exists() for address in OLD)


def found_anew(site: Site) -> None:
    site.install(NEW, "--new-cluster")
    site.you.type("unset QUORUMLOG_USER")
    site.wait_for_doctor("the archiver refuses this cluster")
    site.you.is_refused(f"quorumlog-config/hosts/n1/install.sh --new-cluster root@{NEW[0]}", "has data")
    site.you.type("export QUORUMLOG_USER=root")


def restore_on_new_hosts(site: Site) -> None:
    you = site.you
    save, configure, *installs = lines = commands("operations/backup", "Restore", with_subsections=False)
    assert len(lines) <= COMMANDS_MAX
    you.type(f"ssh root@{ARCHIVER} 'cd /var/lib && {save}'")
    shutil.copy(site.hosts.path(ARCHIVER, "/var/lib/backup.snap"), you.directory)
    site.wipe(*OLD)
    [set_policy] = re.findall("quorumlog ack set .*", you.type(configure))
    assert set_policy.endswith(POLICY)
    you.type("cp -a quorumlog-config unused")
    you.follow(installs)
    assert not [*you.directory.glob("quorumlog-config/hosts/*/backup.snap")]

    source, install_archiver = commands("operations/backup", "Finish the restore")
    you.type(source)
    site.wait_for_doctor("the archiver has been silent")
    you.type(install_archiver)
    until(lambda: site.labels() == {"n1": "a", "n2": "b", "n3": "c"}, "the labels are back")
    you.type(set_policy)
    you.is_refused("QUORUMLOG_USER= quorumlog get greeting", "permission denied")
    site.wait_for_doctor("all is well")


def renew_and_replace(site: Site, application: Application) -> None:
    """Neither restores again, not even from a copy of the folders that still has the backup."""
    you = site.you
    you.type("quorumlog configure --renew")
    assert "restor" not in site.install(NEW, top="unused-1") + site.install(NEW)
    for index, top in ((1, "quorumlog-config"), (2, "unused")):
        name, address = NAMES[index], NEW[index]
        lost = you.member_id(name)
        site.wipe(address)
        assert "member of a new cluster" not in you.type(f"{top}/hosts/{name}/install.sh root@{address}")
        you.wait_until_serving(address)
        assert you.member_id(name) != lost
        application.wait_for_write(f"the replacement of {name}")
    assert not site.old_data(NEW)


def restore_on_running_hosts(site: Site, *arguments: str) -> None:
    """The hosts run another cluster. Its data is kept."""
    count = len(site.old_data(NEW))
    site.you.type(f"quorumlog configure --restore backup.snap {' '.join(arguments)}")
    site.install(NEW)
    site.you.type("source quorumlog-config/clients/admin/env")
    for address in NEW:
        site.you.wait_until_serving(address)
    assert len(site.old_data(NEW)) == count + 3


def follow_the_guide(engine: Engine) -> None:
    with workstation(engine, [*OLD, *NEW, ARCHIVER]) as (you, hosts):
        site = Site(you, hosts, engine.directory)
        set_up(site)
        application = Application(
            shutil.copytree(you.directory / "quorumlog-config/clients/app", you.directory / "app")
        )
        with application.running():
            application.wait_for_write("the first start")
            archived = set(application.revisions)
            site.wait_until_archived()
            lose_everything(site)
            before = dict(application.revisions)
            restore_on_new_hosts(site)
            application.wait_for_write("the restore")
            you.type("cp -a unused unused-1")
            renew_and_replace(site, application)
        since = {key: revision for key, revision in application.revisions.items() if key not in before}
        assert archived | since.keys() <= site.keys() and min(since.values()) > max(before.values())

        for address in NEW:  # only the disks are lost
            hosts.wipe(address, only=DATA)
        hosts.start_units()
        site.wait_for_log(NEW, "The cluster needs a restore")
        found_anew(site)

        settings = hosts.path(NEW[0], "/etc/quorumlog.toml")
        settings.write_text(edited := f'{settings.read_text()}participant-allow = "10.1.0.0/16"\n')
        restore_on_running_hosts(site)
        assert settings.read_text() == edited and archived <= site.keys()

        you.type("rm -r quorumlog-config")
        restore_on_running_hosts(site, *map("=".join, zip(NAMES, NEW, strict=True)))
        you.type(f"quorumlog-config/clients/archive-host/install.sh --replace-settings root@{ARCHIVER}")
        site.wait_until_archived()
        assert archived <= site.keys()


if __name__ == "__main__":
    netns.enter()
    with running_engine(Path(sys.argv[1]).absolute()) as running:
        follow_the_guide(running)
