"""The services that an entry of --participant-allow includes."""

from ipaddress import ip_address

import pytest

from coordinator.participants.allowed import parse_rule

ANY = "0.0.0.0/0"


def covers(entry, host, port, address=None):
    return parse_rule(entry).covers(host, port, address and ip_address(address))


@pytest.mark.parametrize(
    ("entry", "host", "port", "address", "expected"),
    [
        ("pay.example", "pay.example", 1, "10.0.0.1", True),
        ("Pay.Example.", "pay.example", 65535, "fd00::1", True),
        ("pay.example", "not-pay.example", 80, "10.0.0.1", False),
        ("pay.example", "in.pay.example", 80, "10.0.0.1", False),
        ("pay.example:443", "pay.example", 443, "10.0.0.1", True),
        ("pay.example:443", "pay.example", 80, "10.0.0.1", False),
        ("pay:8000-8001", "pay", 7999, "10.0.0.1", False),
        ("pay:8000-8001", "pay", 8000, "10.0.0.1", True),
        ("pay:8000-8001", "pay", 8001, "10.0.0.1", True),
        ("pay:8000-8001", "pay", 8002, "10.0.0.1", False),
        ("10.1.0.0/16", "pay", 80, "10.1.255.255", True),
        ("10.1.0.0/16", "pay", 80, "10.2.0.0", False),
        ("10.1.0.0/16:81", "pay", 80, "10.1.0.0", False),
        ("10.1.2.3:80", "10.1.2.3", 80, "10.1.2.3", True),
        ("10.1.2.3:80", "pay", 80, "10.1.2.3", True),
        ("10.1.2.3:80", "10.1.2.4", 80, "10.1.2.4", False),
        ("[fd00::/8]:80", "pay", 80, "fd12::1", True),
        ("[fd00::/8]:80", "pay", 80, "10.0.0.1", False),
        ("[::1]", "::1", 80, "::1", True),
        (ANY, "pay", 80, "fd00::1", False),
    ],
)
def test_an_entry_covers(entry, host, port, address, expected):
    assert covers(entry, host, port, address) is expected


@pytest.mark.parametrize(
    "address",
    [
        "0.0.0.0",  # noqa: S104
        "::",
        "169.254.169.254",
        "fe80::1",
        "224.0.0.1",
        "ff02::1",
        "255.255.255.255",
        "100.100.100.200",
        "fd00:ec2::254",
        "64:ff9b::a9fe:a9fe",
    ],
)
def test_sensitive_addresses_take_an_entry_of_their_own(address):
    all_addresses = "[::/0]" if ":" in address else ANY
    assert not covers("pay", "pay", 80, address)
    assert not covers(all_addresses, address, 80, address)
    assert covers(f"[{address}]" if ":" in address else address, address, 80, address)


def test_a_name_may_have_any_address_until_it_is_resolved():
    assert covers("10.0.0.0/8:80", "pay", 80)
    assert not covers("10.0.0.0/8:80", "pay", 81)
    assert not covers("pay", "buy", 80)


@pytest.mark.parametrize(
    ("entry", "reason"),
    [
        ("", "host is missing"),
        (":80", "host is missing"),
        ("http://pay", "'//pay' is neither a port"),
        ("pay/in", "/in"),
        ("pay.quorumlog.alt", "addresses of its instances"),
        ("pay:http", "'http' is neither a port"),
        ("pay:", "'' is neither a port"),
        ("pay:0", "'0' is neither"),
        ("pay:80,81", "'80,81' is neither"),
        ("8000-8999", "192.0.2.1"),
        ("pay:90-80", "'90-80' is neither"),
        ("pay:65536", "'65536' is neither"),
        ("10.1.2.3/8", "host bits"),
        ("10.0.0.0/33", "33"),
        ("10.1", "192.0.2.1"),
        ("fd00::/8", "[fd00::/8]"),
        ("::1", "brackets"),
        ("[fd00::/8", "HOST"),
        ("*", "'*' is not a valid host name"),
    ],
)
def test_a_wrong_entry_is_explained(entry, reason):
    with pytest.raises(ValueError) as error:
        parse_rule(entry)
    assert str(error.value).startswith(repr(entry))
    assert reason in str(error.value)
