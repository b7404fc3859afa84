"""Whom the live view serves, and what it refuses."""

from pathlib import Path

import pytest

from tests.cli.ui.running import running_view
from tests.support.cluster.script import Script
from tests.support.users import APP, ROOT, ROOT_PASSWORD, require_login

KILL = {"name": "kill", "node": "n1"}


async def test_requests_that_are_refused(script: Script) -> None:
    async with running_view(script, "1") as view:
        for body, headers, status in (
            (KILL, {"Authorization": ""}, 401),
            (KILL, {"Authorization": f"Bearer {view.secret}x"}, 401),
            (KILL, {"Origin": "http://other.example"}, 403),
            (KILL, {"Origin": "null"}, 403),
            (KILL, {"Host": "other.example"}, 403),
            (KILL | {"name": "wipe"}, {}, 400),
            (KILL | {"node": "n2"}, {}, 400),
            (KILL | {"node": "--help"}, {}, 400),
            (KILL | {"name": "slow", "delay_ms": "1"}, {}, 400),
            (KILL | {"scenario": "ended"}, {}, 409),
            ([KILL], {}, 400),
        ):
            assert (await view.post("fault", body, **headers))[0] == status, (body, headers)
        assert (await view.call("put", node="n1", key="a", value="1"))["outcome"] == "acknowledged"
        assert (await view.call("fault", **KILL))["is_ok"]
        assert (await view.call("put", node="n1", key="a", value="2"))["outcome"] == "refused"


@pytest.mark.slow
async def test_authentication_needs_a_login(script: Script) -> None:
    async with running_view(script, "1") as view:
        require_login(f"127.0.0.1:{script.port}")
        while (status := (await view.post("view", {"after": 0}))[0]) == 200:
            pass  # until the next sample
        assert status == 403
        assert (await view.post("fault", KILL))[0] == 403
    for login in ((), (f"--user={APP}",), ("--user=root:wrong",)):
        assert "needs a user who may read all keys" in script.refused("ui", *login)
    async with running_view(script, f"--user={ROOT}") as view:
        put = await view.call("put", node="n1", key="a", value="1")
        policy = await view.call("policy", replicas=0)
        assert put["outcome"] == "acknowledged"
        assert policy["is_ok"], policy
        await view.call("scenario/begin", id="a")
        await view.call("temporary-policy", scenario="a", replicas=0)
        assert (await view.call("fault", scenario="a", name="compact-logs"))["is_ok"]
        assert "this saga needs a token" in str((await view.post("saga/begin", {"scenario": "a"}))[1])
        await view.call("scenario/end", id="a")
        assert ROOT_PASSWORD not in f"{put} {policy}"


@pytest.mark.slow
async def test_the_saga_uses_a_token(script: Script, tmp_path: Path) -> None:
    token, tokens = "0123456789abcdef", tmp_path / "tokens"
    tokens.write_text(f"{token} operate\n")
    variables = {"QUORUMLOG_COORDINATOR_TOKEN_FILE": str(tokens), "QUORUMLOG_COORDINATOR_TOKEN": token}
    async with running_view(script, "1", **variables) as view:
        await view.call("scenario/begin", id="a")
        await view.call("saga/begin", scenario="a")
        assert (await view.call("saga/finish", scenario="a"))["euros"] == 4
