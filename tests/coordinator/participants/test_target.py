"""URLs are normalized, so that no other spelling of a host bypasses a rule."""

import pytest

from coordinator.participants.target import parse_url


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://pay.example/in", "http://pay.example:80/in"),
        ("HTTPS://Pay.Example", "https://pay.example:443/"),
        ("http://pay.example.:8080/", "http://pay.example:8080/"),
        ("http://pay_1:8080?x", "http://pay_1:8080/?x"),
        ("http://pay?#part", "http://pay:80/"),
        ("http://10.1.2.3/", "http://10.1.2.3:80/"),
        ("http://[FD00:0::1]:81/", "http://[fd00::1]:81/"),
        ("http://[::ffff:127.0.0.1]/", "http://127.0.0.1:80/"),
        ("http://[::ffff:7f00:1]/", "http://127.0.0.1:80/"),
        ("Pay.Example:58081/busi.Busi/TransIn", "grpc://pay.example:58081/busi.Busi/TransIn"),
        ("[FD00:0::1]:81/Busi/In", "grpc://[fd00::1]:81/Busi/In"),
        ("grpcs://pay/Busi/In", "grpcs://pay:443/Busi/In"),
        ("pay.quorumlog.alt/Busi/In", "grpc://pay.quorumlog.alt:443/Busi/In"),
        ("etcd://10.0.0.1:2379,10.0.0.2:2379/pay.rpc/pay.Pay/In", "etcd:///pay.rpc/pay.Pay/In"),
        ("discovery:///Pay/api.pay.v1.Pay/In", "discovery:///Pay/api.pay.v1.Pay/In"),
    ],
)
def test_a_url_is_normalized(url, expected):
    assert parse_url(url).url == expected


def test_path_and_query_stay_as_they_are():
    rest = "/a//b/../c;d=%2f%2F?x=%20+&&=&y=a/b?c&z='(*)"
    assert parse_url(f"http://pay{rest}").url == f"http://pay:80{rest}"


def test_what_http_cannot_carry_is_encoded():
    assert (
        parse_url("http://pay/支付 1?名=é#x").url == "http://pay:80/%E6%94%AF%E4%BB%98%201?%E5%90%8D=%C3%A9"
    )


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("", "http://"),
        ("pay.example:58081/pay", "http://"),
        ("pay.example/busi.Busi/TransIn", "HOST:PORT"),
        ("consul://127.0.0.1:8500/pay/busi.Busi/TransIn", "not a gRPC method"),
        ("dns://10.0.0.53:53/pay:1/busi.Busi/TransIn", "not a gRPC method"),
        ("direct://10.0.0.1/pay:1/busi.Busi/TransIn", "not a gRPC method"),
        ("direct:///pay:1,/busi.Busi/TransIn", "host is missing"),
        ("direct:///pay:1,me:secret@pay:2/busi.Busi/TransIn", "branch_headers"),
        ("etcd:///me:secret@10.0.0.1?key=pay/busi.Busi/TransIn", "not a gRPC method"),
        ("etcd:///10.0.0.1?key=pay&token=secret/busi.Busi/TransIn", "not a gRPC method"),
        ("etcd://me:secret@10.0.0.1/pay.rpc/busi.Busi/TransIn", "not a gRPC method"),
        ("me:secret@pay:1/busi.Busi/TransIn", "branch_headers"),
        ("0x7f.1:1/busi.Busi/TransIn", "192.0.2.1"),
        ("unix:/run/pay/busi.Busi/TransIn", "not a gRPC method"),
        ("file:///etc/passwd", "http://"),
        ("gopher://pay", "http://"),
        (" http://pay", "http://"),
        ("http:///path", "host is missing"),
        ("http://:80/", "host is missing"),
        ("http://pay:0/", "port"),
        ("http://pay:65536/", "port"),
        ("http://pay:80:80/", "host name"),
        ("http://pay:\uff18\uff10/", "not ASCII"),
        ("http://me:secret@pay/", "branch_headers"),
        ("http://pay.example@10.0.0.1/", "branch_headers"),
        ("http://pay\r\nX: 1/", "control"),
        ("http://pay/\n", "control"),
        ("http://10.0.0.1\\@pay/", "branch_headers"),
        ("http://10.0.0.1\\.pay/", "host name"),
        ("http://pay..example/", "host name"),
        ("http://pay%2eexample/", "host name"),
        ("http://bücher.example/", "xn--"),
        ("http://\uff50\uff41\uff59/", "xn--"),
        ("http://2130706433/", "192.0.2.1"),
        ("http://0x7f000001/", "192.0.2.1"),
        ("http://0x7f.1/", "192.0.2.1"),
        ("http://127.1/", "192.0.2.1"),
        ("http://0177.0.0.1/", "192.0.2.1"),
        ("http://127.0.0.1:80.1/", "192.0.2.1"),
        ("http://\uff11\uff12\uff17.0.0.1/", "192.0.2.1"),
        ("http://127。0。0。1/", "not ASCII"),
        ("http://[fe80::1%25eth0]/", "zone"),
        ("http://[::1/", "host name"),
        ("http://[pay]/", "IPv6"),
        ("http://[127.0.0.1]/", "IPv6"),
    ],
)
def test_what_leads_nowhere_is_refused(url, reason):
    with pytest.raises(ValueError) as error:
        parse_url(url)
    assert reason in str(error.value)
    assert "secret" not in str(error.value)
