"""The account service of outbox_flow.py, as a DBOS Kafka consumer.

    python bench/dbos_consumer.py ORDERING DATABASE KAFKA SHOP_PORT

Requires DBOS and confluent-kafka. The project itself need not be installed.
"""

import json
import sys
import threading
import time
from urllib.request import urlopen

from dbos import DBOS, KafkaMessage, SQLAlchemyDatasource
from sqlalchemy import text

ORDERING, DATABASE, KAFKA, SHOP_PORT, *_ = sys.argv[1:]
QUEUE_POLL_S = 0.01
"""With the default of one second, an ordered partition would be idle most of the time."""

DATABASE = DATABASE.replace("postgresql:", "postgresql+psycopg:")
settings = {"system_database_url": DATABASE, "kafka_queue_polling_interval_sec": QUEUE_POLL_S}
DBOS(config={"name": "bench", "log_level": "ERROR", **settings})
account = SQLAlchemyDatasource.create(DATABASE)


@account.transaction(isolation_level="READ COMMITTED")
def pay(order: dict[str, float]) -> None:
    values = {"number": order["number"], "delay_s": time.time() - order["at"]}
    account.sql_session().execute(text("INSERT INTO payments VALUES (:number, :delay_s)"), values)


@DBOS.step()
def cancel(body: bytes) -> None:
    urlopen(f"http://127.0.0.1:{SHOP_PORT}/cancel", body, timeout=10).close()


@DBOS.kafka_consumer({"bootstrap.servers": KAFKA, "group.id": "account"}, ["orders"], ordering=ORDERING)
@DBOS.workflow()
def consume(record: KafkaMessage) -> None:
    order = json.loads(record.value)
    cancel(record.value) if order["number"] % 20 == 19 else pay(order)


DBOS.launch()
threading.Event().wait()
