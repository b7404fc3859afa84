"""Real databases and brokers for tests, which get them from the fixture `servers`.

`./setup.sh dev` installs PostgreSQL and MariaDB. `tests/install-servers` installs the others, so tests that
need those must be marked `slow`. RabbitMQ listens on loopback, and the others on socket files.
"""

from typing import Final

from tests.coordinator.databases.servers.database import Server
from tests.coordinator.databases.servers.mysql import Mariadb, Mysql
from tests.coordinator.databases.servers.postgres import Pgbouncer, Postgres
from tests.coordinator.databases.servers.process import Process
from tests.coordinator.databases.servers.rabbitmq import Rabbitmq

__all__ = ["KINDS", "Mariadb", "Mysql", "Pgbouncer", "Postgres", "Process", "Rabbitmq", "Server"]

KINDS: Final = {"postgres": Postgres, "mariadb": Mariadb, "mysql": Mysql}
