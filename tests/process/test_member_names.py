"""Commands and logs call a member by its name."""

import re

import pytest

from tests.support.cluster.script import Script

pytestmark = [pytest.mark.slow, pytest.mark.ours]

ID = r"\([0-9a-f]{8,16}\)"


def test_a_member_has_its_name_everywhere(script: Script) -> None:
    def status(*options: str) -> tuple[int, list[str], str]:
        done = script.run("ctl", "status", *options)
        header, *rows = done.stdout.splitlines()
        return done.returncode, [row[header.index("NAME") :].split()[0] for row in rows], done.stderr

    script.ok("start", "2")
    script.ok("add")  # the others did not know this name when they started
    script.ok("ctl", "move-leader", "n1")
    assert re.fullmatch(f"leadership stays with n1 {ID}\n", script.ok("ctl", "move-leader", "n1"))
    assert re.fullmatch(f"leadership moved from n1 {ID} to n3 {ID}\n", script.ok("ctl", "move-leader", "n3"))
    assert re.search(f"the leader is n3 {ID}\n", script.ok("logs", "2"))

    script.ok("add", "--learner")  # it refuses to list the members, however long the client may wait
    assert status(f"--endpoints=127.0.0.1:{script.port + 30}", "--timeout=1h")[:2] == (0, ["-"])
    script.ok("remove", "4")

    script.ok("kill", "2")
    first = f"--endpoints=127.0.0.1:{script.port},localhost:{script.port}"
    code, names, said = status(first)
    assert (code, names) == (0, ["n1", "n1"])
    assert said.startswith("n3 is the leader.") and "asked only 1 of 3 members; add --cluster" in said
    for options in (), (first, "--cluster"):
        code, names, said = status(*options)
        assert (code, set(names)) == (3, {"n1", "n2", "n3"}) and "asked only" not in said
    assert script.run("ctl", "status", first, "-o", "json").stderr == ""
