"""Kafka on loopback: real brokers for slow tests, and the mock inside librdkafka for quick ones."""

import ctypes
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Self

from tests.support.ports import free_ports
from tests.support.servers.java import SMALL_JVM
from tests.support.servers.process import INSTALLED, START_S_MAX, Process, find

PRODUCE: Final = 0
INIT_PRODUCER_ID: Final = 22
"""The API keys of requests."""

_JARS: Final = Path(INSTALLED, "kafka")
_JAVA_OPTIONS: Final = (*SMALL_JVM, "-cp", f"{_JARS}/*")
_BROKER_SETTINGS: Final = {
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "auto.create.topics.enable": "false",
    "num.partitions": 4,  # as in the mock
    # Few threads, partitions and buffers make it start quickly.
    "num.network.threads": 1,
    "num.io.threads": 2,
    "background.threads": 2,
    "group.coordinator.threads": 1,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "transaction.state.log.min.isr": 1,
    "log.cleaner.dedupe.buffer.size": 2 << 20,
    "log.index.size.max.bytes": 1 << 16,
    # Groups rebalance within seconds.
    "group.initial.rebalance.delay.ms": 0,
    "group.min.session.timeout.ms": 2_000,
    "initial.broker.registration.timeout.ms": START_S_MAX * 1000,
}
_QUICK_CLIENT: Final = {"log_level": 0, "reconnect.backoff.max.ms": 500}


class KafkaNode(Process):
    """One broker of a `Kafka`, which is also a controller. `Kafka.wait` tells when it accepts clients."""

    program = find("java") if _JARS.is_dir() else None

    def __init__(self, settings: Mapping[str, object]) -> None:
        self._settings = settings
        super().__init__()

    def check(self) -> None:
        """Raise an exception if it has ended by itself."""
        if self._process is not None and self._process.poll() is not None:
            raise RuntimeError(f"Kafka has ended: {(self.directory / 'log').read_text()[-2000:]}")

    def _create(self) -> None:
        settings = {**self._settings, "log.dirs": self.directory / "data"}
        (self.directory / "settings").write_text("".join(f"{a}={b}\n" for a, b in settings.items()))
        arguments = ["format", "--cluster-id", "quorumlog-test-cluster", "--config", "settings"]
        command = [str(self.program), *_JAVA_OPTIONS, "kafka.tools.StorageTool", *arguments]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def _command(self) -> list[str]:
        return [str(self.program), *_JAVA_OPTIONS, "kafka.Kafka", "settings"]

    def _options(self) -> dict[str, Any]:
        return {"cwd": self.directory}

    def _probe(self) -> None:
        """One of several is not ready before the others run."""


class Kafka:
    """Real brokers in KRaft mode, which run from their creation until `stop`, or the end of a `with` block.

    Topics must be created. `nodes[i]` is the broker with the id i. It keeps its address and data when it is
    killed and started again.
    """

    program = KafkaNode.program
    """None without Java, or before `tests/install-servers kafka`."""

    def __init__(self, brokers: int = 1, settings: Mapping[str, object] | None = None) -> None:
        from confluent_kafka.admin import AdminClient

        clients, controllers = ([f"127.0.0.1:{port}" for port in free_ports(brokers)] for _ in range(2))
        self.address = ",".join(clients)
        self.nodes: list[KafkaNode] = []
        self.admin = AdminClient({"bootstrap.servers": self.address, **_QUICK_CLIENT})
        shared = {
            **_BROKER_SETTINGS,
            "controller.quorum.voters": ",".join(f"{i}@{each}" for i, each in enumerate(controllers)),
            "offsets.topic.replication.factor": brokers,
            "transaction.state.log.replication.factor": brokers,
            "default.replication.factor": brokers,
            **(settings or {}),
        }
        try:
            for i in range(brokers):
                listeners = f"PLAINTEXT://{clients[i]},CONTROLLER://{controllers[i]}"
                self.nodes.append(KafkaNode({"node.id": i, "listeners": listeners, **shared}))
            self.wait()
        except BaseException:
            self.stop()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def settings(self) -> dict[str, Any]:
        """A client's settings, with which a group rebalances within seconds."""
        group = {"session.timeout.ms": 3_000, "heartbeat.interval.ms": 300, "fetch.wait.max.ms": 100}
        return {"bootstrap.servers": self.address, **_QUICK_CLIENT, **group}

    def create_topic(
        self,
        name: str,
        partitions: int = 4,
        config: Mapping[str, object] | None = None,
        replicas: Sequence[int] = (),
    ) -> None:
        """Return once it has leaders. `replicas` are brokers' ids, the leader first; by default all."""
        from confluent_kafka.admin import NewTopic

        options: dict[str, Any] = {"config": {name: str(value) for name, value in (config or {}).items()}}
        if replicas:
            options["replica_assignment"] = [list(replicas)] * partitions
        self.admin.create_topics([NewTopic(name, partitions, **options)])[name].result()
        self._wait_for(lambda found: name in found.topics and not found.topics[name].error)

    def configure_topic(self, name: str, setting: str, value: object) -> None:
        from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

        entry = ConfigEntry(setting, str(value), incremental_operation=AlterConfigOpType.SET)
        topic = ConfigResource("topic", name, incremental_configs=[entry])
        self.admin.incremental_alter_configs([topic])[topic].result()

    def delete_topic(self, name: str) -> None:
        self.admin.delete_topics([name])[name].result()
        self._wait_for(lambda found: name not in found.topics)

    def kill(self) -> None:
        """End all brokers without a warning."""
        for node in self.nodes:
            node.kill()

    def start(self) -> None:
        """Start the brokers that do not run, and wait for them."""
        for node in self.nodes:
            node.start()
        self.wait()

    def stop(self) -> None:
        for node in self.nodes:
            node.stop()

    def wait(self) -> None:
        """Wait until the cluster has exactly the brokers that run, and their replicas are in sync."""
        running = {i for i, node in enumerate(self.nodes) if node.is_running}

        def is_ready(found: Any) -> bool:
            partitions = [each for topic in found.topics.values() for each in topic.partitions.values()]
            in_sync = all(set(each.isrs) == running & set(each.replicas) for each in partitions)
            return set(found.brokers) == running and in_sync

        self._wait_for(is_ready)

    def _wait_for(self, condition: Callable[[Any], bool]) -> None:
        """Wait for a condition on the cluster's metadata."""
        from confluent_kafka import KafkaException

        deadline = time.monotonic() + START_S_MAX
        while time.monotonic() < deadline:
            for node in self.nodes:
                node.check()
            with suppress(KafkaException):
                if condition(self.admin.list_topics(timeout=2)):
                    return
            time.sleep(0.1)  # the pause between two checks of the condition
        raise TimeoutError(f"Kafka is not ready: {(self.nodes[0].directory / 'log').read_text()[-2000:]}")


class MockKafka:
    """A broker that runs in this process during a `with` block, and keeps its records in memory.

    Only the C interface can inject errors.
    """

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

    def set_up(self, is_up: bool) -> None:
        """Close all connections and refuse new ones, or accept them again."""
        (self._c.rd_kafka_mock_broker_set_up if is_up else self._c.rd_kafka_mock_broker_set_down)(
            self._cluster, 1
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
