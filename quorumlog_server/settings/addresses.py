"""Parses the address settings, and the certificates that https addresses need."""

import ipaddress
from collections.abc import Callable, Iterable, Mapping, Sequence
from ssl import TLSVersion
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from ngrpc.tls.restrictions import UNRESTRICTED, Restrictions
from quorumlog._text.words import split_list, split_pair
from quorumlog_server.ids import member_id
from quorumlog_server.settings.sources import Option
from raft import NO_NODE, InitialMember, NodeId
from raft.internal import address_of

type _Parse = Callable[[str, str], tuple[str, ...]]
"""A function that parses URLs, given the setting's name and text."""

CLIENT_OPTIONS: Final = (
    Option.path(
        "client-crl-file",
        "revocation list for client certificates. The file may be updated while the member runs",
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
    Option.path("peer-crl-file", "like --client-crl-file, for peers"),
    Option("peer-cert-allowed-hostname", "", "like --client-cert-allowed-hostname, for peers", "HOSTS"),
    Option(
        "peer-cert-allowed-cn", "", "accept only peer certificates with one of these common names", "NAMES"
    ),
)
RESTRICTION_OPTIONS: Final = (
    Option("tls-min-version", "TLS1.2", "minimum TLS version for https URLs: TLS1.2 or TLS1.3", "VERSION"),
    Option("tls-max-version", "TLS1.3", "maximum TLS version for https URLs: TLS1.2 or TLS1.3", "VERSION"),
    Option(
        "cipher-suites",
        "",
        "list of allowed TLS 1.2 cipher suites, e.g. TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,...",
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
"""OpenSSL's name for each TLS 1.2 suite that Go supports."""
_TLS_1_3_SUITES: Final = (
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
)
"""Cipher lists often include these, although neither Go nor Python lets a program choose among them."""


class TlsFiles(NamedTuple):
    """The certificate files and the TLS restrictions of https URLs."""

    certificate: str
    key: str
    authorities: str
    """The CAs that must have issued a client's certificate. If empty, all clients are admitted."""
    restrictions: Restrictions = UNRESTRICTED


class Addresses:
    """Parses the address settings, and collects every error."""

    def __init__(
        self,
        values: Mapping[str, str],
        errors: list[str],
        for_clients: Restrictions = UNRESTRICTED,
        for_peers: Restrictions = UNRESTRICTED,
        *,
        is_insecure: bool,
    ) -> None:
        """Read from `values`, which maps names to settings. `is_insecure` allows non-loopback addresses
        without certificates."""
        self._values = values
        self._errors = errors
        self._for_clients = for_clients
        self._for_peers = for_peers
        self._is_insecure = is_insecure
        self._is_peer_https: set[bool] = set()
        """The schemes of the peer URLs parsed so far: True for https and False for http."""
        self.warnings: list[str] = []

    def client_listen(self) -> tuple[str, ...]:
        urls = self._listen("listen-client-urls", self._parse_urls)
        verifies_clients = bool(self._values["trusted-ca-file"])
        self._check_loopback(
            "listen-client-urls",
            [url for url in urls if not (is_https(url) and verifies_clients)],
            "client certificates are required only at https URLs with --trusted-ca-file",
        )
        if self._for_clients.needs_certificate and not (verifies_clients and any(map(is_https, urls))):
            self._reject_options(CLIENT_OPTIONS, "https in --listen-client-urls, and --trusted-ca-file")
        return urls

    def client_advertised(self, listen: tuple[str, ...]) -> tuple[str, ...]:
        return self._advertised("advertise-client-urls", "listen-client-urls", listen, self._parse_urls)

    def metrics_listen(self) -> tuple[str, ...]:
        """Return the metrics URLs. They expose no data, so they need not be on loopback."""
        return self._parse_urls("--listen-metrics-urls", self._values["listen-metrics-urls"])

    def client_tls(self, urls: Sequence[str], *, client_cert_auth: bool) -> TlsFiles | None:
        """Return the files for https URLs, or None if there are none.

        As in etcd, --trusted-ca-file alone requires client certificates. In etcd, --client-cert-auth alone
        admits clients certified by any system CA; here it is an error.
        """
        values, errors = self._values, self._errors
        files = TlsFiles(
            values["cert-file"], values["key-file"], values["trusted-ca-file"], self._for_clients
        )
        if client_cert_auth and not files.authorities:
            errors.append("--client-cert-auth needs --trusted-ca-file to verify client certificates")
        secure = [url for url in urls if is_https(url)]
        if secure and not (files.certificate and files.key):
            errors.append(f"{secure[0]} needs --cert-file and --key-file")
        if (files.certificate or files.key or files.authorities) and len(secure) < len(urls):
            plain = ", ".join(url for url in urls if not is_https(url))
            self.warnings.append(f"no TLS at {plain}: certificates apply only to https URLs")
        return files if secure else None

    def coordinator_listen(self, text: str) -> tuple[tuple[str, ...], TlsFiles | None]:
        """Return the coordinator's URLs, and the TLS files if any of them uses https.

        On an address other than loopback, clients must authenticate with a token or a certificate.
        """
        values, urls = self._values, self._parse_urls("--listen-coordinator-urls", text)
        authorities = values["coordinator-trusted-ca-file"] or values["trusted-ca-file"]
        restrictions = self._for_clients
        if authorities != values["trusted-ca-file"]:  # the store's allowed names do not apply
            restrictions = restrictions._replace(hosts=(), common_names=())
        if authorities == "none":
            authorities, restrictions = "", restrictions._replace(crl="")
        files = TlsFiles(values["cert-file"], values["key-file"], authorities, restrictions)
        secure = [url for url in urls if is_https(url)]
        if secure and not (files.certificate and files.key):
            self._errors.append(f"{secure[0]} needs --cert-file and --key-file")
        if not secure and values["coordinator-trusted-ca-file"] not in ("", "none"):
            self._errors.append("--coordinator-trusted-ca-file needs https in --listen-coordinator-urls")
        for url in urls:
            if self._is_insecure or is_loopback(url) or (url in secure and files.authorities):
                continue
            if not values["coordinator-token-file"]:
                self._errors.append(
                    f"--listen-coordinator-urls {url} is not on loopback: without --coordinator-token-file, "
                    "or https with client certificates, anyone who can reach it could start and stop "
                    "transactions (--insecure allows that)"
                )
            elif url not in secure:
                self.warnings.append(f"no TLS at {url}: the coordinator's tokens are sent unencrypted")
        return urls, files if secure else None

    def bypasses_store_certificate(
        self, store_urls: Sequence[str], coordinator_urls: Sequence[str], tls: TlsFiles | None
    ) -> bool:
        """Return whether a client can reach the coordinator without the certificate that the store would
        require of it. `tls` holds the coordinator's TLS files."""
        plain = [url for url in store_urls if not is_https(url)]
        if not self._values["trusted-ca-file"] or len(plain) == len(store_urls):
            return False
        exposed = [url for url in coordinator_urls if not (is_https(url) and tls and tls.authorities)]
        return not plain or (all(map(is_loopback, plain)) and not all(map(is_loopback, exposed)))

    # Peer URLs are normalized to http://, so that enabling TLS changes neither ids nor URL comparisons.

    def peer_listen(self) -> tuple[str, ...]:
        return self._listen("listen-peer-urls", self._peer_urls)

    def peer_advertised(self, listen: tuple[str, ...]) -> tuple[str, ...]:
        return self._advertised("initial-advertise-peer-urls", "listen-peer-urls", listen, self._peer_urls)

    def members(
        self,
        name: str,
        advertised: tuple[str, ...],
        *,
        is_first_start: bool,
        may_join: bool = False,
        may_replace: bool = False,
    ) -> dict[NodeId, InitialMember]:
        """Parse --initial-cluster and return its members by id.

        On the first start, the list must include this member, unless `may_join` is set and it lists only
        other members. With `may_replace`, one of those may have the same name as this member. On later
        starts the list may be outdated, so it need not include this member."""
        token = self._values["initial-cluster-token"]
        text = self._values["initial-cluster"]
        member_urls: dict[str, list[str]] = {}
        if not text:
            member_urls[name] = list(advertised)
        for part in split_list(text):
            member, equals, url = split_pair(part)
            if not member or not equals:
                self._errors.append(f"--initial-cluster: {part!r} is not NAME=URL")
                continue
            member_urls.setdefault(member, []).extend(self._peer_urls("--initial-cluster", url))
        members: dict[NodeId, InitialMember] = {}
        seen: set[str] = set()
        for member, urls in member_urls.items():
            for url in urls:
                if url in seen:
                    self._errors.append(f"--initial-cluster: {url} is listed twice")
                seen.add(url)
            if urls:
                members[member_id(tuple(urls), token)] = InitialMember(member, tuple(sorted(urls)))
        assert NO_NODE not in members
        lists_others = bool(seen) and (may_replace or name not in member_urls) and seen.isdisjoint(advertised)
        if not is_first_start or (may_join and lists_others):
            return members
        if name not in member_urls:
            self._errors.append(f"--initial-cluster has no member called {name} (the value of --name)")
        elif sorted(member_urls[name]) != sorted(advertised):
            self._errors.append(
                f"--initial-cluster lists {name} at {','.join(member_urls[name])}, but "
                f"--initial-advertise-peer-urls is {','.join(advertised)}"
            )
        return members

    def peer_tls(self, listen: Sequence[str], *, client_cert_auth: bool) -> TlsFiles | None:
        """Return the peer TLS files, or None if members use http. Call this after parsing all peer URLs."""
        values, errors = self._values, self._errors
        files = (values["peer-cert-file"], values["peer-key-file"], values["peer-trusted-ca-file"])
        self.check_peers_agree()
        if True not in self._is_peer_https:
            self._check_loopback("listen-peer-urls", listen, "these members use no TLS")
            if any(files):
                self.warnings.append("no TLS between members: the peer certificates need https peer URLs")
            if self._for_peers.needs_certificate:
                self._reject_options(PEER_OPTIONS, "https peer URLs")
            return None
        if not all(files):
            errors.append("https peer URLs need --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")
        if not client_cert_auth:
            self.warnings.append("--peer-client-cert-auth=false has no effect: members always use mutual TLS")
        return TlsFiles(*files, self._for_peers)

    def check_peers_agree(self) -> None:
        """Record an error if only some members use TLS. Call this after parsing all peer URLs."""
        if self._is_peer_https == {True, False}:
            self._errors.append("some peer URLs are https and some http: either all members use TLS, or none")

    def _reject_options(self, options: Iterable[Option], needed: str) -> None:
        """Reject restrictions that would have no effect."""
        self._errors += (f"--{option.name} needs {needed}" for option in options if self._values[option.name])

    def _parse_urls(self, setting: str, text: str) -> tuple[str, ...]:
        """Parse URLs into the canonical form SCHEME://host:port, from which ids are derived."""
        urls = []
        for part in split_list(text):
            try:
                address = address_of(part, may_be_https=True)
            except ValueError as error:
                self._errors.append(f"{setting}: {error}")
            else:
                urls.append(f"{'https' if is_https(part) else 'http'}://{address}")
        return tuple(urls)

    def _peer_urls(self, setting: str, text: str) -> tuple[str, ...]:
        urls = self._parse_urls(setting, text)
        self._is_peer_https.update(map(is_https, urls))
        return tuple(f"http://{address_of(url, may_be_https=True)}" for url in urls)

    def _listen(self, name: str, parse: _Parse) -> tuple[str, ...]:
        text = self._values[name]
        if not text.strip(" ,"):
            self._errors.append(f"--{name} is empty")
        return parse(f"--{name}", text)

    def _advertised(
        self, name: str, listen_name: str, listen: tuple[str, ...], parse: _Parse
    ) -> tuple[str, ...]:
        if self._values[name].strip(" ,"):
            return parse(f"--{name}", self._values[name])
        for url in listen:
            if _is_wildcard(url):
                self._errors.append(f"--{name} is required, since --{listen_name} {url} is a wildcard")
        return listen

    def _check_loopback(self, name: str, urls: Iterable[str], reason: str) -> None:
        for url in urls:
            if not self._is_insecure and not is_loopback(url):
                self._errors.append(
                    f"--{name} {url} is not on loopback: {reason}, so anyone who can reach it could "
                    "read and write everything (--insecure allows that)"
                )


def format_member_urls(members: Iterable[Iterable[str]]) -> str:
    """Return the URLs of several members as one string, in a stable order."""
    return ", ".join(sorted("+".join(sorted(urls)) for urls in members))


def reachable_urls(listen_urls: Iterable[str], advertised_url: str) -> list[str]:
    """Return URLs for others to use: a wildcard address is replaced by the host of `advertised_url`."""
    host = address_of(advertised_url, may_be_https=True).rpartition(":")[0]
    return [
        f"{urlsplit(url).scheme}://{host}:{urlsplit(url).port}" if _is_wildcard(url) else url
        for url in listen_urls
    ]


def is_https(url: str) -> bool:
    return url[:6].lower() == "https:"


def is_loopback(url: str) -> bool:
    host = _host(url)
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _is_wildcard(url: str) -> bool:
    try:
        return ipaddress.ip_address(_host(url)).is_unspecified
    except ValueError:
        return False


def _host(url: str) -> str:
    return address_of(url, may_be_https=True).rpartition(":")[0].strip("[]")


def parse_restrictions(values: Mapping[str, str], errors: list[str]) -> tuple[Restrictions, Restrictions]:
    common = _protocol_restrictions(values, errors)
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


def _protocol_restrictions(values: Mapping[str, str], errors: list[str]) -> Restrictions:
    lowest = _version(values, "tls-min-version", UNRESTRICTED.min_version, errors)
    highest = _version(values, "tls-max-version", UNRESTRICTED.max_version, errors)
    suites = _names(values, "cipher-suites", errors)
    unknown = [suite for suite in suites if suite not in _SUITES and suite not in _TLS_1_3_SUITES]
    errors += (
        f"--cipher-suites: {suite!r} is not a known cipher suite (use Go's names)" for suite in unknown
    )
    ciphers = tuple(_SUITES[suite] for suite in suites if suite in _SUITES)
    if lowest > highest:
        errors.append("--tls-min-version must not exceed --tls-max-version")
    elif suites and not ciphers and not unknown:
        lowest = TLSVersion.TLSv1_3
        if lowest > highest:
            errors.append("--cipher-suites must include a TLS 1.2 suite, since --tls-max-version is TLS1.2")
    return Restrictions(lowest, highest, ciphers)


def _version(values: Mapping[str, str], name: str, default: TLSVersion, errors: list[str]) -> TLSVersion:
    text = values[name]
    if text and text.upper() not in _VERSIONS:
        errors.append(f"--{name} {text!r}: must be TLS1.2 or TLS1.3")
    return _VERSIONS.get(text.upper(), default)


def _names(values: Mapping[str, str], name: str, errors: list[str]) -> tuple[str, ...]:
    """Split a list of names. Only commas are separators, since a common name may contain spaces."""
    names = tuple(filter(None, map(str.strip, values[name].split(","))))
    if values[name] and not names:
        errors.append(f"--{name} {values[name]!r}: must list at least one name")
    return names
