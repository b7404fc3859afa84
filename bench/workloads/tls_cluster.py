"""A local cluster with mutual TLS."""

from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import LocalCluster
from tests.support.ports import free_port


class TlsCluster(LocalCluster):
    """A cluster that requires certificates from peers and from the clients of `tls_urls`.

    The plain client ports remain for health checks.
    All members and clients use ca.crt, member.crt and member.key in the cluster's directory."""

    tls_urls: list[str]

    def start(self, *indices: int, **changed: str) -> None:
        """Create the certificates and start the members. A cluster can be started only once."""
        make_authority(self.directory)
        make_certificate(self.directory, "member")
        self.tls_urls = [f"https://127.0.0.1:{free_port()}" for _ in self.members]
        super().start(*indices, **changed)

    def command(self, index: int, **changed: str) -> list[str]:
        listen = f"http://{self.members[index].endpoint},{self.tls_urls[index]}"
        arguments = super().command(index, listen_client_urls=listen, **changed)
        for flag in ("--listen-peer-urls", "--initial-advertise-peer-urls", "--initial-cluster"):
            value = arguments.index(flag) + 1
            arguments[value] = arguments[value].replace("http://", "https://")
        for prefix in ("--", "--peer-"):
            arguments += [
                f"{prefix}client-cert-auth=true",
                f"{prefix}cert-file={self.directory / 'member.crt'}",
                f"{prefix}key-file={self.directory / 'member.key'}",
                f"{prefix}trusted-ca-file={self.directory / 'ca.crt'}",
            ]
        return arguments
