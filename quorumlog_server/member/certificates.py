"""The certificate files in the settings, which are checked before anything else starts."""

import ngrpc
from quorumlog_server.monitoring.certificates import Certificates, Port
from quorumlog_server.settings.flags import ServeConfig
from raft import ConfigError, PeerTls, TransportOptions


def check_certificates(config: ServeConfig) -> None:
    """Raise ConfigError if a file is missing or invalid."""
    try:
        if config.client_tls is not None:
            ngrpc.server_credentials(*config.client_tls)
        if config.coordinator is not None and config.coordinator.tls is not None:
            ngrpc.server_credentials(*config.coordinator.tls)
        transport_options(config)
    except OSError as error:
        raise ConfigError([f"{error.filename}: {error.strerror}"]) from error
    except ValueError as error:
        raise ConfigError([str(error)]) from error


def monitored_certificates(config: ServeConfig) -> Certificates:
    coordinator = None if config.coordinator is None else config.coordinator.tls
    files = {Port.CLIENT: config.client_tls, Port.PEER: config.peer_tls, Port.COORDINATOR: coordinator}
    return Certificates(files)


def transport_options(config: ServeConfig) -> TransportOptions:
    return TransportOptions(tls=None if config.peer_tls is None else PeerTls(*config.peer_tls))
