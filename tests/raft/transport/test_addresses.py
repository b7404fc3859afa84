"""Which addresses of members are accepted."""

import pytest

from raft.transport.address import address_of, check_address

NO_HOSTS = ("n3..example.com", "a" * 64, ".", "a b", "a\x00b", ".".join(["a" * 60] * 5))
"""No host can have such a name. The resolver reports them by errors of its own, which once ended members."""


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("http://127.0.0.1:2380", "127.0.0.1:2380"),
        ("http://LocalHost:2380/", "localhost:2380"),
        ("http://[::1]:2380", "[::1]:2380"),
        ("http://[fe80::1%eth0]:2380", "[fe80::1%eth0]:2380"),
        ("http://n3.example.com.:2380", "n3.example.com.:2380"),
        ("http://zürich_1:2380", "zürich_1:2380"),
    ],
)
def test_an_address_is_taken_from_a_url(url: str, address: str) -> None:
    assert address_of(url) == address


@pytest.mark.parametrize(
    "url",
    [
        *("127.0.0.1:2380", "http://a", "http://a:x", "http://a:99999", "https://a:1", "http://a:1/b", ""),
        *(f"http://{host}:2380" for host in NO_HOSTS),
    ],
)
def test_a_bad_url_is_refused_by_name(url: str) -> None:
    with pytest.raises(ValueError) as caught:
        address_of(url)
    assert repr(url) in str(caught.value)


@pytest.mark.parametrize("host", NO_HOSTS)
def test_an_impossible_host_in_an_address_of_another_member_is_refused(host: str) -> None:
    with pytest.raises(ValueError):
        check_address(f"{host}:2380")
