"""The mock broker inside librdkafka. It speaks Kafka's protocol on loopback, and keeps records in memory."""

from __future__ import annotations

import ctypes
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Self

PRODUCE: Final = 0
INIT_PRODUCER_ID: Final = 22
"""The API keys of requests."""


class MockKafka:
    """A broker that runs in this process during a `with` block. Only the C interface can inject errors."""

    def __enter__(self) -> Self:
        package = find_spec("confluent_kafka")
        assert package and package.origin, "confluent-kafka is not installed"
        [path] = Path(package.origin).parent.parent.glob("confluent_kafka.libs/librdkafka*")
        c, pointer, text = ctypes.CDLL(str(path)), ctypes.c_void_p, ctypes.create_string_buffer(512)
        c.rd_kafka_conf_new.restype = c.rd_kafka_new.restype = c.rd_kafka_mock_cluster_new.restype = pointer
        c.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
        settings = pointer(c.rd_kafka_conf_new())
        c.rd_kafka_conf_set(settings, b"log_level", b"0", text, ctypes.c_size_t(len(text)))
        self._c = c
        self._client = pointer(c.rd_kafka_new(0, settings, text, ctypes.c_size_t(len(text))))
        self._cluster = pointer(c.rd_kafka_mock_cluster_new(self._client, 1))
        c.rd_kafka_mock_group_initial_rebalance_delay_ms(self._cluster, 0)
        self.address: str = c.rd_kafka_mock_cluster_bootstraps(self._cluster).decode()
        return self

    def __exit__(self, *_: object) -> None:
        self._c.rd_kafka_mock_cluster_destroy(self._cluster)
        self._c.rd_kafka_destroy(self._client)

    @property
    def settings(self) -> dict[str, Any]:
        """A client's settings, with which a group rebalances within seconds."""
        return {
            "bootstrap.servers": self.address,
            "log_level": 0,
            "session.timeout.ms": 2_000,
            "heartbeat.interval.ms": 100,
            "fetch.wait.max.ms": 20,
        }

    def fail(self, request: int, code: int, times: int = 1) -> None:
        """Answer the next requests of one kind with an error."""
        codes = (ctypes.c_int * times)(*[code] * times)
        self._c.rd_kafka_mock_push_request_errors_array(
            self._cluster, ctypes.c_int16(request), ctypes.c_size_t(times), codes
        )

    def produce(self, topic: str, key: bytes, value: bytes, header_name: bytes) -> None:
        """Store a record with one header. Unlike confluent-kafka, this can send any bytes as its name."""
        size = ctypes.c_size_t
        self._c.rd_kafka_brokers_add(self._client, self.address.encode())
        # Each field begins with its tag in `rd_kafka_vtype_t`.
        fields = (1, topic.encode(), 4, value, size(len(value)), 5, key, size(len(key)))
        assert not self._c.rd_kafka_producev(self._client, *fields, 9, header_name, b"1", size(1), 0)
        assert not self._c.rd_kafka_flush(self._client, 60_000)

    def fail_topic(self, topic: str, code: int) -> None:
        """Report an error in the metadata of a topic, until the code is 0."""
        self._c.rd_kafka_mock_topic_set_error(self._cluster, topic.encode(), code)
