"""The metrics and `doctor` follow every certificate on which a port depends."""

import subprocess
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvstore.client import Client
from ngrpc.tls.credentials import channel_credentials
from ngrpc.tls.expiry import from_pem
from quorumlog_cli.doctor.certificates import diagnose_certificates, presented_chain, time_left
from quorumlog_cli.doctor.examination import _metric_totals, examine
from quorumlog_cli.doctor.observations import Observation
from quorumlog_server.monitoring.certificates import PEER_METRIC, SERVER_METRIC, Certificates, Port
from quorumlog_server.monitoring.metrics import as_text
from quorumlog_server.settings.addresses import TlsFiles
from raft import PeerTls
from tests.support.members import config_for, running, served
from tests.support.ports import free_ports


class Issued(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def issue(name, days, issuer=None, key=None):
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject, now = x509.Name.from_rfc4514_string(f"CN={name},O=test"), datetime.now(UTC)
    signer, is_ca = issuer.key if issuer else key, name != "leaf"
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now - timedelta(days=99),
        now + timedelta(days=days),
    )
    for extension in (
        x509.BasicConstraints(is_ca, None),
        x509.KeyUsage(True, False, False, False, False, is_ca, False, False, False),
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        x509.SubjectAlternativeName([x509.DNSName("localhost")]),
    ):
        builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints))
    return Issued(builder.sign(signer, hashes.SHA256()), key)


def pem(issued):
    return b"".join(each.certificate.public_bytes(Encoding.PEM) for each in issued)


@pytest.fixture
def files(tmp_path):
    def write(chain, trusted=(), name="port"):
        paths = [tmp_path / f"{name}.{suffix}" for suffix in ("crt", "key", "ca")]
        key = chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        for path, content in zip(paths, (pem(chain), key, pem(trusted)), strict=True):
            path.write_bytes(content)
        return TlsFiles(str(paths[0]), str(paths[1]), str(paths[2]) if trusted else "")

    return write


def days(unix_s):
    return round((unix_s - time.time()) / 86400)


def left(certificates, port):
    return {role: days(each.expires_s) for at, role, each in certificates.expiring() if at is port}


OLD, NEW = issue("ca", 5), issue("ca", 900)
RENEWED, EXPIRED = issue("ca", 800, key=OLD.key), issue("former", -1)
SHORT, LONG = issue("intermediate", 7, NEW), issue("intermediate", 700, OLD)
CROSSED = [issue("one", 50, issue("other", 1, key=NEW.key), OLD.key)]
CROSSED.append(issue("other", 60, CROSSED[0], NEW.key))


@pytest.mark.parametrize(
    ("issuer", "sent", "trusted", "expected"),
    [
        (OLD, [], [OLD], 5),
        (OLD, [], [NEW, OLD], 5),
        (NEW, [], [OLD, NEW], 900),
        (OLD, [], [OLD, RENEWED], 800),
        (SHORT, [SHORT], [NEW], 7),
        (SHORT, [], [NEW, SHORT], 7),
        (LONG, [LONG], [NEW, OLD], 5),
        (LONG, [LONG], [OLD, RENEWED], 700),
        (LONG, [], [LONG, OLD], 5),
        (LONG, [], [LONG], 700),
        (CROSSED[1], [], CROSSED, 50),
    ],
)
def test_a_member_reports_the_first_ca_of_its_own_chain(files, issuer, sent, trusted, expected):
    certificates = Certificates({Port.PEER: files([issue("leaf", 365, issuer), *sent], trusted)})
    assert left(certificates, Port.PEER) == {"leaf": 365, "issuer": expected}


@pytest.mark.parametrize("port", [Port.CLIENT, Port.COORDINATOR, Port.STORE])
@pytest.mark.parametrize(
    ("trusted", "expected"),
    [([NEW, OLD], 5), ([RENEWED, OLD], 800), ([EXPIRED, NEW], 900), ([EXPIRED], -1)],
)
def test_any_trusted_ca_may_have_clients(files, port, trusted, expected):
    certificates = Certificates({port: files([issue("leaf", 365)], trusted)})
    assert left(certificates, port) == {"leaf": 365, "trusted": expected}


def test_a_rotation_ends_the_warning_without_a_restart(files):
    leaf = issue("leaf", 365, NEW)
    certificates = Certificates({Port.CLIENT: files([leaf], [OLD, NEW])})
    assert left(certificates, Port.CLIENT)["trusted"] == 5
    files([leaf], [NEW])
    assert left(certificates, Port.CLIENT)["trusted"] == 900


def test_the_metrics_of_earlier_releases_follow_the_chain(files):
    leaf = issue("leaf", 365, OLD)
    peer = files([leaf], [OLD], "peer")
    certificates = Certificates({Port.CLIENT: files([leaf]), Port.PEER: peer})
    numbers = _metric_totals(as_text(certificates.metrics(PeerTls(*peer))))
    assert days(numbers[SERVER_METRIC]) == days(numbers[PEER_METRIC]) == 5


def test_what_cannot_be_parsed_is_skipped():
    broken = b"-----BEGIN CERTIFICATE-----\nMAMCAQE=\n-----END CERTIFICATE-----\n"
    assert [each.common_name for each in from_pem(broken + pem([SHORT]))] == ["intermediate"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "options",
    [
        "-addext nameConstraints=permitted;IP:127.0.0.1/255.0.0.0",
        "-addext keyUsage=encipherOnly,digitalSignature",
        "-set_serial 0",
    ],
)
@pytest.mark.parametrize("conversion", ["", "-addtrust serverAuth"])
def test_whatever_openssl_accepts_is_read(tmp_path, options, conversion):
    def openssl(words, data=None):
        command = ["openssl", *words.split()]
        return subprocess.run(command, input=data, cwd=tmp_path, capture_output=True, check=True).stdout

    made = openssl(f"req -x509 -newkey ed25519 -nodes -keyout key -subj /CN=ca -days 9 {options}")
    [certificate] = from_pem(openssl(f"x509 {conversion}", made))
    assert (certificate.common_name, days(certificate.expires_s)) == ("ca", 9)


def test_doctor_names_a_shared_ca_once(files):
    peer = files([issue("leaf", 365, OLD)], [OLD])
    metrics = as_text(Certificates({Port.PEER: peer}).metrics(PeerTls(*peer)))
    leaves, authorities = time_left([], metrics, _metric_totals(metrics), time.time())
    seen = Observation("", certificates_left_s=leaves, authorities_left_s=authorities)
    [found] = diagnose_certificates({"n1": seen, "n2": seen})
    assert found.where == "n1, n2"
    assert found.what == "the CA 'ca', in the chain of the certificate for other members, expires in 5 days"


def test_doctor_does_without_a_verified_chain(files):
    leaf = issue("leaf", 365, OLD)
    connection = SimpleNamespace(
        get_verified_chain=list,
        getpeercert=lambda binary_form: leaf.certificate.public_bytes(Encoding.DER),
        context=channel_credentials(files([leaf], [OLD]).authorities),
    )
    assert [days(each.expires_s) for each in presented_chain(connection)] == [365, 5]


@pytest.mark.slow
async def test_doctor_finds_a_root_that_only_clients_have(files, tmp_path):
    clients = issue("clients", 9)
    server = files([issue("leaf", 365, LONG), LONG], [clients])
    own = files([issue("leaf", 365, clients)], [OLD], "own")
    url = f"https://localhost:{free_ports(1)[0]}"
    flags = [f"--{name}-client-urls={url}" for name in ("listen", "advertise")]
    flags += map("--{}-file={}".format, ("cert", "key", "trusted-ca"), server, strict=False)
    async with (
        running(config_for(tmp_path / "n1", *flags)),
        Client(url, cacert=own.authorities, cert=own.certificate, key=own.key) as client,
    ):
        await served(client)
        facts = await examine(client, 60, channel_credentials(own.authorities, own.certificate, own.key))
    assert [each.what for each in diagnose_certificates({"n1": facts.observations[0]})] == [
        "the CA 'ca', in the chain of the certificate for clients, expires in 5 days",
        "the CA 'clients', trusted for clients, expires in 9 days",
    ]
