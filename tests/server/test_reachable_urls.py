"""The addresses of the coordinator that a member publishes, for links to its web page."""

import pytest

from quorumlog_server.settings.addresses import reachable_urls


@pytest.mark.parametrize(
    ("listen", "advertised", "expected"),
    [
        ("http://10.0.0.1:36789", "http://db1:2379", "http://10.0.0.1:36789"),
        ("https://0.0.0.0:36789", "http://db1:2379", "https://db1:36789"),
        ("http://[::]:36789", "https://[fd00::1]:2379", "http://[fd00::1]:36789"),
    ],
)
def test_only_a_wildcard_is_replaced(listen: str, advertised: str, expected: str) -> None:
    assert reachable_urls([listen], advertised) == [expected]
