"""The settings that restrict TLS connections, under etcd's names and with Go's spelling of their values."""

from __future__ import annotations

from collections.abc import Mapping
from ssl import TLSVersion
from typing import Final

from ngrpc.tls.restrictions import UNRESTRICTED, Restrictions
from quorumlog_server.settings.sources import Option

CLIENT_OPTIONS: Final = (
    Option(
        "client-crl-file",
        "",
        "refuse the client certificates in this revocation list. It may change while the member runs",
        "PATH",
        is_verbatim=True,
    ),
    Option(
        "client-cert-allowed-hostname",
        "",
        "accept only client certificates that are valid for one of these host names or IP addresses",
        "HOSTS",
    ),
    Option(
        "client-cert-allowed-cn",
        "",
        "accept only client certificates with one of these common names",
        "NAMES",
    ),
)
PEER_OPTIONS: Final = (
    Option("peer-crl-file", "", "like --client-crl-file, for peers", "PATH", is_verbatim=True),
    Option("peer-cert-allowed-hostname", "", "like --client-cert-allowed-hostname, for peers", "HOSTS"),
    Option(
        "peer-cert-allowed-cn", "", "accept only peer certificates with one of these common names", "NAMES"
    ),
)
RESTRICTION_OPTIONS: Final = (
    Option("tls-min-version", "TLS1.2", "oldest version at all https URLs: TLS1.2 or TLS1.3", "VERSION"),
    Option("tls-max-version", "TLS1.3", "newest version at all https URLs: TLS1.2 or TLS1.3", "VERSION"),
    Option(
        "cipher-suites",
        "",
        "the only cipher suites of TLS 1.2 to use, e.g. TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,...",
        "SUITES",
    ),
    *CLIENT_OPTIONS,
    *PEER_OPTIONS,
)

_VERSIONS: Final = {"TLS1.2": TLSVersion.TLSv1_2, "TLS1.3": TLSVersion.TLSv1_3}
_KEY_EXCHANGES: Final = {"RSA": "", "ECDHE_RSA": "ECDHE-RSA-", "ECDHE_ECDSA": "ECDHE-ECDSA-"}
_CIPHERS: Final = {
    "AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "CHACHA20_POLY1305_SHA256": "CHACHA20-POLY1305",
    "CHACHA20_POLY1305": "CHACHA20-POLY1305",
    "AES_128_CBC_SHA256": "AES128-SHA256",
    "AES_128_CBC_SHA": "AES128-SHA",
    "AES_256_CBC_SHA": "AES256-SHA",
    "3DES_EDE_CBC_SHA": "DES-CBC3-SHA",
    "RC4_128_SHA": "RC4-SHA",
}
_SUITES: Final = {
    f"TLS_{exchange}_WITH_{cipher}": prefix + name
    for exchange, prefix in _KEY_EXCHANGES.items()
    for cipher, name in _CIPHERS.items()
}
"""OpenSSL's name for each suite of TLS 1.2 that Go knows."""
_SUITES_OF_TLS_1_3: Final = (
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
)
"""Lists often have these, although neither Go nor Python lets a program choose among them."""


def parse_restrictions(values: Mapping[str, str], errors: list[str]) -> tuple[Restrictions, Restrictions]:
    """Return the restrictions for clients, and those for peers."""
    common = _of_protocol(values, errors)
    clients = common._replace(
        crl=values["client-crl-file"],
        hosts=_names(values, "client-cert-allowed-hostname", errors),
        common_names=_names(values, "client-cert-allowed-cn", errors),
    )
    peers = common._replace(
        crl=values["peer-crl-file"],
        hosts=_names(values, "peer-cert-allowed-hostname", errors),
        common_names=_names(values, "peer-cert-allowed-cn", errors),
    )
    return clients, peers


def _of_protocol(values: Mapping[str, str], errors: list[str]) -> Restrictions:
    lowest = _version(values, "tls-min-version", UNRESTRICTED.min_version, errors)
    highest = _version(values, "tls-max-version", UNRESTRICTED.max_version, errors)
    suites = _names(values, "cipher-suites", errors)
    unknown = [suite for suite in suites if suite not in _SUITES and suite not in _SUITES_OF_TLS_1_3]
    errors += (f"--cipher-suites: {suite!r} is not Go's name of a cipher suite" for suite in unknown)
    ciphers = tuple(_SUITES[suite] for suite in suites if suite in _SUITES)
    if lowest > highest:
        errors.append("--tls-min-version is above --tls-max-version")
    elif suites and not ciphers and not unknown:
        lowest = TLSVersion.TLSv1_3
        if lowest > highest:
            errors.append("--cipher-suites has no suite of TLS 1.2, which is --tls-max-version")
    return Restrictions(lowest, highest, ciphers)


def _version(values: Mapping[str, str], name: str, default: TLSVersion, errors: list[str]) -> TLSVersion:
    text = values[name]
    if text and text.upper() not in _VERSIONS:
        errors.append(f"--{name} {text!r}: TLS1.2 or TLS1.3")
    return _VERSIONS.get(text.upper(), default)


def _names(values: Mapping[str, str], name: str, errors: list[str]) -> tuple[str, ...]:
    """Only commas separate, since a common name may have spaces."""
    names = tuple(filter(None, map(str.strip, values[name].split(","))))
    if values[name] and not names:
        errors.append(f"--{name} {values[name]!r} lists nothing")
    return names
