"""The services that the coordinator may call, with a fake resolver and a fake machine."""

import asyncio
from ipaddress import ip_address

import pytest

from coordinator.participants import allowed as module
from coordinator.participants.allowed import AllowList, Forbidden, is_local

NAMES = {
    "pay": ["10.0.0.1"],
    "both": ["10.0.0.1", "fd00::1"],
    "metadata": ["169.254.169.254"],
    "mapped": ["::ffff:10.0.0.1"],
    "here": ["192.168.7.7"],
    "localhost": ["127.0.0.1"],
    "node-2": ["10.0.0.2"],
}
THIS_MACHINE = {ip_address(text) for text in ("127.0.0.1", "127.1.2.3", "::1", "192.168.7.7")}


async def look_up(name):
    if name not in NAMES:
        raise OSError(f"{name} is unknown")
    return [ip_address(text) for text in NAMES[name]]


def allow(*entries, own=(), look_up=look_up):
    allowed = AllowList(entries, look_up=look_up, is_local=THIS_MACHINE.__contains__)
    allowed.deny_own(own)
    return allowed


async def addresses(allowed, host, port=80):
    return [str(address) for address in await allowed.resolve(host, port)]


async def test_nobody_is_called_unless_allowed():
    with pytest.raises(
        ValueError, match=r"^10\.0\.0\.1:80 is not allowed.*--participant-allow 10\.0\.0\.1:80$"
    ):
        allow().check("http://10.0.0.1/")
    with pytest.raises(ValueError, match="--participant-allow pay:443"):
        allow("pay:80", "10.0.0.0/8:80").check("https://pay/")
    with pytest.raises(Forbidden, match=r"^pay:80, which is 10\.0\.0\.1, is not allowed"):
        await allow("buy", "10.0.0.0/30:81").resolve("pay", 80)


async def test_a_name_is_allowed_by_itself_or_by_its_address():
    assert await addresses(allow("pay"), "pay") == ["10.0.0.1"]
    assert await addresses(allow("10.0.0.0/8"), "pay") == ["10.0.0.1"]
    assert await addresses(allow("10.0.0.0/8"), "mapped") == ["10.0.0.1"]


async def test_only_the_allowed_addresses_of_a_name_are_used():
    assert await addresses(allow("10.0.0.0/8"), "both") == ["10.0.0.1"]
    assert await addresses(allow("both"), "both") == ["10.0.0.1", "fd00::1"]


async def test_the_rules_apply_to_the_address_that_a_name_has_now(monkeypatch):
    monkeypatch.setattr(module, "CACHE_ENTRIES_MAX", 2)
    found = []

    async def look_up(_):
        return found

    allowed = allow("10.0.0.0/8", look_up=look_up)
    for port in range(80, 84):
        for address in ("10.0.0.1", "10.0.0.2"):
            found[:] = [ip_address(address), ip_address("192.0.2.1")]
            assert await addresses(allowed, "moving", port) == [address]
        found[:] = [ip_address("192.0.2.1")]
        with pytest.raises(Forbidden):
            await allowed.resolve("moving", port)


async def test_a_name_does_not_lead_to_sensitive_addresses():
    with pytest.raises(Forbidden, match=r"start all nodes with --participant-allow 169\.254\.169\.254:80$"):
        await allow("metadata", "0.0.0.0/0").resolve("metadata", 80)


@pytest.mark.parametrize("own", ["0.0.0.0", "::", "127.0.0.1", "127.1", "::1", "localhost"])  # noqa: S104
@pytest.mark.parametrize("host", ["127.0.0.1", "127.1.2.3", "::1", "192.168.7.7", "here"])
async def test_ports_of_this_node_are_closed_at_all_its_addresses(own, host):
    allowed = allow("0.0.0.0/0", "[::/0]", "here", own=[(own, 2379)])
    with pytest.raises(Forbidden, match="belongs to this cluster"):
        await allowed.resolve(host, 2379)
    assert await allowed.resolve(host, 2378)
    assert await addresses(allowed, "10.0.0.1", 2379) == ["10.0.0.1"]


@pytest.mark.parametrize("own", ["10.0.0.2", "node-2", "Node-2."])
async def test_ports_of_other_members_are_closed(own):
    allowed = allow("10.0.0.0/8", "node-2", own=[("::", 2380), (own, 2379)])
    for host in ("10.0.0.2", "node-2"):
        with pytest.raises(Forbidden, match="belongs to this cluster"):
            await allowed.resolve(host, 2379)
        assert await addresses(allowed, host, 2380) == ["10.0.0.2"]
    assert await addresses(allowed, "pay", 2379) == ["10.0.0.1"]


async def test_a_member_is_known_by_its_name_too():
    """Its addresses may change with each lookup."""
    addresses = iter(("10.0.0.2", "10.0.0.3"))

    async def look_up(name):
        return [ip_address(next(addresses))]

    with pytest.raises(Forbidden, match="belongs to this cluster"):
        await allow("node-2", own=[("node-2", 2379)], look_up=look_up).resolve("node-2", 2379)


@pytest.mark.parametrize("own", ["bücher.example", "xn--BCHER-kva.example.", "fd00::5%1", "FD00:0::5"])
async def test_a_member_may_have_a_host_that_no_participant_may_have(own):
    async def look_up(name):
        return [ip_address("fd00::5")]

    allowed = allow("[fd00::/8]", own=[("n3..example", 80), ("1.2.3.4.5", 80), (own, 80)], look_up=look_up)
    with pytest.raises(Forbidden, match="belongs to this cluster"):
        await allowed.resolve("fd00::5", 80)
    assert await addresses(allowed, "fd00::6", 80) == ["fd00::6"]


def test_a_url_that_has_passed_is_refused_when_a_member_moves_there():
    allowed = allow("10.0.0.0/8")
    allowed.check("http://10.0.0.2/pay")
    allowed.deny_own([("10.0.0.2", 80)])
    with pytest.raises(Forbidden, match="belongs to this cluster"):
        allowed.check("http://10.0.0.2/pay")


async def test_the_cluster_can_change():
    allowed = allow("10.0.0.0/8", own=[("10.0.0.1", 80)])
    allowed.deny_own([("10.0.0.2", 80)])
    assert await addresses(allowed, "pay") == ["10.0.0.1"]
    with pytest.raises(Forbidden):
        await allowed.resolve("node-2", 80)


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_member_stays_closed_while_its_name_has_no_address(monkeypatch, is_silent):
    monkeypatch.setattr(module, "MEMBER_LOOKUP_S_MAX", 0.001)
    members = {"node-2": [ip_address("10.0.0.2")]}

    async def look_up(name):
        if name in members:
            return members[name]
        if is_silent:
            await asyncio.sleep(20)
        raise OSError("no such name")

    allowed = allow("10.0.0.0/8", own=[("node-2", 2379)], look_up=look_up)
    for _ in range(2):
        with pytest.raises(Forbidden):
            await allowed.resolve("10.0.0.2", 2379)
        members.clear()

    with pytest.raises(OSError, match="cannot resolve node-2, a member"):
        await allow("10.0.0.0/8", own=[("node-2", 2379)], look_up=look_up).resolve("10.0.0.2", 2379)


def test_check_knows_the_cluster_as_far_as_it_can_without_resolving():
    allowed = allow("0.0.0.0/0", "node-2", own=[("::", 2379), ("node-2", 2380)])
    for url in ("http://127.0.0.1:2379", "http://192.168.7.7:2379/x", "http://node-2:2380"):
        with pytest.raises(ValueError, match="belongs to this cluster"):
            allowed.check(url)
    allowed.check("http://10.0.0.1:2379")
    allowed.check("http://here:2379")


def test_check_leaves_the_address_of_a_registered_service_to_the_call():
    allow("10.0.0.1").check("http://pay.quorumlog.alt/take")
    allow("10.0.0.1").check("https://pay.eu.quorumlog.alt")
    with pytest.raises(ValueError, match="takes no port"):
        allow("10.0.0.1").check("http://pay.quorumlog.alt:8080/take")
    with pytest.raises(Forbidden, match="--participant-allow"):
        allow().check("http://pay.quorumlog.alt/take")


def test_is_local():
    assert is_local(ip_address("127.0.0.1"))
    assert not is_local(ip_address("192.0.2.1"))
