"""Certificates and revocation lists, as fixtures."""

import shutil
import subprocess
from pathlib import Path
from ssl import TLSVersion

import pytest

from ngrpc.tls.restrictions import Restrictions
from tests.support.certificates import make_authority, make_certificate, make_crl

TLS_1_2 = Restrictions(max_version=TLSVersion.TLSv1_2)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The CA `ca` is an intermediate of `root`, and has signed the CA `team`."""
    directory = tmp_path_factory.mktemp("certificates")
    for name, issuer in (("root", ""), ("ca", "root"), ("team", "ca")):
        make_authority(directory, name, issuer)
    for name, authority in (("server", "ca"), ("bob", "ca"), ("printer", "root"), ("eve", "team")):
        make_certificate(directory, name, authority)
    make_certificate(directory, "ada", hosts="DNS:*.a.example,DNS:Ada.example,IP:::1")
    with (directory / "eve.crt").open("a") as chain:
        chain.write((directory / "team.crt").read_text())
    for name, revoked in (("empty", ()), ("bob", ("bob", "team")), ("server", ("server",))):
        make_crl(directory, name, *revoked)
    to_der = ("openssl", "crl", "-in", "bob.crl", "-outform", "DER", "-out", "bob.der")
    subprocess.run(to_der, cwd=directory, check=True)
    return directory


@pytest.fixture(autouse=True)
def files(made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(made, tmp_path / "files"))
