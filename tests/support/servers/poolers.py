"""Connection poolers and proxies in front of a primary and its standby. All listen on socket files only."""

import signal
from typing import Final

from tests.support.servers.mysql import MysqlFamily
from tests.support.servers.postgres import Postgres, configure_pgbouncer
from tests.support.servers.process import Process, find
from tests.support.servers.replication import Pair

CLIENTS_MAX: Final = 20


class Pooler(Process):
    """It leaves failovers to the test, which then calls `follow`."""

    def __init__(self, pair: Pair) -> None:
        self._primary, self._standbys = pair.primary, [pair.standby]
        super().__init__()

    def follow(self, primary: Process) -> None:
        """Restart it in front of a new primary, which has no standby."""
        self.kill()
        self._primary, self._standbys = primary, []
        self._create()
        self.start()


class PgbouncerPooler(Pooler, Postgres):
    """pgbouncer in transaction mode. Its clients get an error soon if the primary is down."""

    program = find("pgbouncer")

    def _create(self) -> None:
        self._hand_over_directory()
        settings = ("query_wait_timeout = 2", "client_login_timeout = 2", "server_login_retry = 0")
        configure_pgbouncer(self.directory, self._primary.directory, *settings)

    def _command(self) -> list[str]:
        return [str(self.program), f"{self.directory}/pgbouncer.ini"]


class Pgpool(Pooler, Postgres):
    """Pgpool-II with load balancing.

    By default, it picks a server at random for the reads of each session. Here that is always the standby, so
    that no test passes by luck.
    """

    program = find("pgpool")

    def kill(self) -> None:
        self.shut_down(signal.SIGQUIT)  # SIGKILL would leave its children and its shared memory behind

    def _create(self) -> None:
        self._hand_over_directory()
        directories = (
            "socket_dir",
            "unix_socket_directories",
            "pcp_socket_dir",
            "wd_ipc_socket_dir",
            "logdir",
        )
        settings = dict.fromkeys(directories, self.directory) | {
            "backend_clustering_mode": "streaming_replication",
            "listen_addresses": "",
            "pcp_listen_addresses": "",
            "port": 5432,
            "pid_file_name": self.directory / "pid",
            "pool_passwd": "",
            "num_init_children": CLIENTS_MAX,
            "sr_check_user": "test",
            "load_balance_mode": "on",
        }
        for number, server in enumerate([self._primary, *self._standbys]):
            settings |= {
                f"backend_hostname{number}": server.directory,
                f"backend_port{number}": 5432,
                f"backend_weight{number}": number,
                f"backend_flag{number}": "DISALLOW_TO_FAILOVER",
            }
        lines = (f"{name} = '{value}'\n" for name, value in settings.items())
        (self.directory / "pgpool.conf").write_text("".join(lines))
        (self.directory / "pcp.conf").touch()

    def _command(self) -> list[str]:
        files = ["-f", f"{self.directory}/pgpool.conf", "-F", f"{self.directory}/pcp.conf"]
        return ["setpriv", "--pdeathsig", "QUIT", str(self.program), "-n", "--discard-status", *files]


class Haproxy(Pooler, MysqlFamily):
    """HAProxy, which relays each connection to the primary. It neither pools them nor reads statements."""

    program = find("haproxy")

    def _create(self) -> None:
        (self.directory / "haproxy.cfg").write_text(
            f"global\n maxconn {4 * CLIENTS_MAX}\n"
            f"listen primary\n mode tcp\n bind unix@{self.socket}\n retries 0\n"
            " timeout connect 1h\n timeout client 1h\n timeout server 1h\n"
            f" server primary unix@{self._primary.socket}\n"
        )

    def _command(self) -> list[str]:
        return [str(self.program), "-db", "-f", f"{self.directory}/haproxy.cfg"]
