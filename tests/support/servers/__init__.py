"""Real databases and brokers for tests, which get them from the fixture `servers`.

`tests/run` installs PostgreSQL and MariaDB. Only the slow suites install the others, so tests that
need those must be marked `slow`. Kafka, RabbitMQ and replicating MySQL and MariaDB servers listen on
loopback, and the others on socket files.
"""

from typing import Final

from tests.support.servers.database import Server
from tests.support.servers.mysql import Mariadb, Mysql
from tests.support.servers.postgres import Pgbouncer, Postgres
from tests.support.servers.process import Process
from tests.support.servers.rabbitmq import Rabbitmq, Rabbitmq4

__all__ = ["KINDS", "Mariadb", "Mysql", "Pgbouncer", "Postgres", "Process", "Rabbitmq", "Rabbitmq4", "Server"]

KINDS: Final = {"postgres": Postgres, "mariadb": Mariadb, "mysql": Mysql}
