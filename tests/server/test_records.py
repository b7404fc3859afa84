"""The commands with which an operator meets the coordinator's records, on a real member."""

import asyncio
import json
import sys

import pytest

from coordinator.storage import keys, schema
from kvstore.client import Client, RequestRefused
from quorumlog_cli.doctor import records
from tests.support.members import config_for, running, served
from tests.support.ports import free_port

STATE = {"v": 1, "model": "saga", "status": "submitted", "calls": {}} | dict.fromkeys(
    ("began", "created", "updated", "due", "attempts"), 1
)
STRAY = {
    keys.FORMAT: schema.NOT_JSON,
    keys.REGISTRY: schema.NOT_JSON,
    keys.heartbeat_key(1): schema.NOT_JSON,
    keys.state_key("order 1"): schema.NOT_JSON,
    keys.PREFIX + "schedule/nightly": schema.NOT_JSON,
    keys.PREFIX + "other": schema.UNKNOWN_KEY,
}


async def test_a_member_without_a_coordinator_reserves_its_keys_and_doctor_reads_them(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "PAGE_KEYS", 2)
    config = config_for(tmp_path, "--listen-coordinator-urls", "none")
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
        with pytest.raises(RequestRefused, match="reserved"):
            await client.put(keys.FORMAT, "x")
        newer = {keys.state_key("newer"): '{"v":99}', keys.request_key("newer"): "?"}
        for key, value in {**dict.fromkeys(STRAY, "30 3 * * *"), **newer, b"quorumlog/tx/\xff": ""}.items():
            await client.put(key, value, repair=True)
        await client.put(keys.state_key("half"), json.dumps(STATE), repair=True)
        trimmed = STATE | {"status": "succeed", "finished": 1}
        await client.put(keys.state_key("trimmed"), json.dumps(trimmed), repair=True)
        others = {r"quorumlog/tx/\xff": schema.UNKNOWN_KEY, keys.state_key("half"): schema.INCOMPLETE}
        assert await records.find_unreadable(client) == STRAY | others


@pytest.mark.slow
async def test_a_member_starts_with_damaged_records_and_doctor_names_them(tmp_path):
    config = config_for(tmp_path, "--listen-coordinator-urls", f"http://127.0.0.1:{free_port()}")

    async def command(*words: str) -> tuple[int, str]:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "quorumlog", *words, "--endpoints", config.listen_client_urls[0]),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        said, _ = await process.communicate()
        return process.returncode, said.decode()

    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
        for key in STRAY:
            await client.put(key, "30 3 * * *", repair=True)
        # Only a node that reads this transaction finds that its step has no URLs.
        request = {"branches": [{"id": "01", "urls": {}, "payload": ""}]}
        await client.put(keys.request_key("half"), json.dumps(request), repair=True)
        await client.put(keys.state_key("half"), json.dumps(STATE), repair=True)
        await client.put(f"{keys.STATUS}submitted/{keys.age(1)}/half", "1", repair=True)
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
        assert (await command("put", "a", "b"))[0] == 0
        spared = (
            f"quorumlog del: note: spared the coordinator's records, the keys that begin with {keys.PREFIX}"
        )
        lines = {
            line.partition("; to undo")[0]
            for line in (await command("del", "", "--prefix", "--all"))[1].splitlines()
        }
        assert lines == {spared, "1", "quorumlog del: deleted 1 key in the range of all keys"}
        assert "spared" in (await command("txn", "--then", "del q --prefix"))[1]
        status, said = await command("doctor", "-o", "json")
        found = {each["where"]: each for each in json.loads(said)}
        assert status == 1
        assert found.keys() >= {*STRAY, keys.state_key("half")} - {keys.REGISTRY, keys.FORMAT}
        for replaced in (keys.REGISTRY, keys.FORMAT):
            assert replaced in found or not schema.problem(replaced, (await client.get(replaced)).value)
        assert "del --repair --prefix 'quorumlog/tx/g/order 1/'" in found[keys.state_key("order 1")]["advice"]
        assert not found[keys.PREFIX + "other"]["urgent"]
        assert (await command("txn", "--repair", "--then", "del quorumlog/tx/ --prefix"))[0] == 0
        status, said = await command("doctor")
        assert status == 0 and "all is well" in said.splitlines()
