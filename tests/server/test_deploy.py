"""`serve` accepts the settings of the example files in deploy/."""

import re
from pathlib import Path

from quorumlog_server.environment import unknown_variables
from quorumlog_server.settings.flags import OPTIONS
from tests.server.settings import settings

DEPLOY = Path(__file__).parents[2] / "deploy"


def test_the_settings_file() -> None:
    config = settings("--config-file", str(DEPLOY / "quorumlog.toml"))
    assert (config.name, config.data_dir, len(config.members)) == ("n1", "/var/lib/quorumlog", 1)


def test_the_settings_file_for_three_members(tmp_path: Path) -> None:
    """The lines for them are comments."""
    text = (DEPLOY / "quorumlog.toml").read_text()
    file = tmp_path / "quorumlog.toml"
    file.write_text(re.sub("^# ([a-z-]+ = )", r"\1", text, flags=re.MULTILINE))
    config = settings("--config-file", str(file))
    assert len(config.members) == 3 and config.peer_tls is not None


def test_the_unit_restarts_a_member_whose_key_is_late() -> None:
    unit = (DEPLOY / "quorumlog.service").read_text()
    assert "Restart=on-failure" in unit and "RestartPreventExitStatus" not in unit


def test_the_boot_does_not_wait_for_a_quorum() -> None:
    """With Type=notify, the unit's start job would last until the member serves."""
    assert re.findall("^Type=(.*)", (DEPLOY / "quorumlog.service").read_text(), re.MULTILINE) == ["exec"]


def test_the_containers() -> None:
    text = (DEPLOY / "compose.yaml").read_text().partition("  archiver:")[0]
    common, _, services = text.partition("services:")
    variables = re.compile(r"^ +(QUORUMLOG_\w+): \"?([^\s\"]+)", re.MULTILINE)
    members = [dict(variables.findall(common + service)) for service in services.split("<<: *member")[1:]]
    assert not list(unknown_variables(members[0], [option.env for option in OPTIONS]))
    configs = [settings(env=member) for member in members]
    assert [config.name for config in configs] == ["n1", "n2", "n3"]
    assert len({config.node_id for config in configs}) == 3
    assert all(config.node_id in configs[0].members for config in configs)
    # Services on the machine outside begin transactions, and take part.
    coordinators = [config.coordinator for config in configs]
    assert {one and one.participant_rules for one in coordinators} == {("host.docker.internal",)}
    outside = [f":{port}:36789" for port in (36789, 36799, 36809)]
    assert all(
        port in service for port, service in zip(outside, services.split("<<: *member")[1:], strict=True)
    )
    assert text.count("host.docker.internal:host-gateway") == 1
