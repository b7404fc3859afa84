"""Certificates for tests, made by openssl."""

import subprocess
from pathlib import Path


def make_authority(directory: Path, name: str = "ca", issuer: str = "") -> None:
    """Write NAME.crt and NAME.key. With `issuer`, it is an intermediate CA."""
    signed_by = ("-CA", f"{issuer}.crt", "-CAkey", f"{issuer}.key") if issuer else ()
    written = ("-out", f"{name}.crt", "-subj", f"/CN={name}")
    usage = ("-addext", "keyUsage=digitalSignature,keyCertSign,cRLSign")  # Python's default needs it
    _openssl(directory, "req", "-x509", *_new_key(name), *written, *usage, *signed_by)


def make_intermediate_authority(directory: Path) -> None:
    """Write ca.crt and ca.key, signed by root.crt."""
    make_authority(directory, "root")
    make_authority(directory, "ca", "root")


def make_plain_authority(directory: Path) -> None:
    """Write ca.crt and ca.key with OpenSSL's defaults, which omit the extension keyUsage."""
    _openssl(directory, "req", "-x509", *_new_key("ca"), "-out", "ca.crt", "-subj", "/CN=ca")


def make_crl(directory: Path, name: str, *revoked: str, authority: str = "ca") -> None:
    """Write NAME.crl in PEM, with the certificates of the names `revoked`."""
    (directory / f"{name}.index").write_text("")
    (directory / f"{name}.cnf").write_text(f"[ca]\ndefault_ca=own\n[own]\ndatabase={name}.index\n")
    ca = ("ca", "-config", f"{name}.cnf", "-md", "sha256", "-cert", f"{authority}.crt")
    ca += ("-keyfile", f"{authority}.key")
    for one in revoked:
        _openssl(directory, *ca, "-revoke", f"{one}.crt", "-crl_reason", "keyCompromise")
    _openssl(directory, *ca, "-gencrl", "-crldays", "1", "-out", f"{name}.crl")


def make_certificate(
    directory: Path,
    name: str,
    authority: str = "ca",
    *,
    purposes: str = "serverAuth,clientAuth",
    days: int = 30,
    hosts: str = "IP:127.0.0.1,DNS:localhost",
) -> None:
    """Write NAME.crt and NAME.key, for loopback, signed by an authority."""
    _openssl(directory, "req", *_new_key(name), "-out", f"{name}.csr", "-subj", f"/CN={name}")
    (directory / f"{name}.ext").write_text(f"subjectAltName={hosts}\nextendedKeyUsage={purposes}\n")
    signed_by = ("-CA", f"{authority}.crt", "-CAkey", f"{authority}.key", "-CAcreateserial")
    _openssl(
        directory,
        "x509",
        "-req",
        "-in",
        f"{name}.csr",
        *signed_by,
        "-days",
        str(days),
        "-extfile",
        f"{name}.ext",
        "-out",
        f"{name}.crt",
    )


def _new_key(name: str) -> tuple[str, ...]:
    return ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", f"{name}.key")


def _openssl(directory: Path, *arguments: str) -> None:
    subprocess.run(["openssl", *arguments], cwd=directory, check=True, capture_output=True)
