"""Stands in for librdkafka's producer and consumer, and for a broker with one partition for each topic."""

import asyncio
import json
import time
from collections import defaultdict, deque
from types import SimpleNamespace

from confluent_kafka import KafkaError


class Broker:
    def __init__(self, faults):
        self.faults = faults
        self.topics = defaultdict(list)
        self.offsets = defaultdict(int)
        """The committed ones, by topic."""


class Record:
    def __init__(self, topic, offset, value, key, headers):
        self.topic, self.offset, self.headers = (lambda: topic), (lambda: offset), (lambda: headers)
        self.value, self.key, self.partition, self.error = (
            value.encode,
            key.encode,
            (lambda: 0),
            (lambda: None),
        )


class Producer:
    """It sends its records in order. Only a gapless one stops at the first that fails."""

    def __init__(self, broker, process, settings, logger):
        self._broker, self._faults, self._process = broker, broker.faults, process
        self._is_gapless = settings.get("enable.gapless.guarantee", False)
        self._timeout_s = settings["message.timeout.ms"] / 1000 or float("inf")
        self._queue, self._reports = deque(), deque()
        self._has_stopped = False

    def produce(self, topic, *, on_delivery, **fields):
        now = time.monotonic()
        due = now + self._faults.delay_s("broker", 0.01)
        self._queue.append(SimpleNamespace(topic=topic, fields=fields, report=on_delivery, at=now, due=due))
        if len(self._queue) == 1:
            self._send()

    def poll(self, timeout_s):
        while self._reports:
            report, error = self._reports.popleft()
            report(error and KafkaError(error), None)

    def purge(self, blocking):
        while self._queue:
            self._end(KafkaError._PURGE_QUEUE)

    def _send(self):
        while self._queue and not self._process.has_crashed:
            record, now = self._queue[0], time.monotonic()
            if now > record.at + self._timeout_s:
                self._end(KafkaError._MSG_TIMED_OUT)
            elif now < record.due or "broker" in self._faults.down:
                pause_s = record.due - now + 0.002 if now < record.due else 0.2
                asyncio.get_running_loop().call_later(pause_s, self._send)
                return
            elif self._has_stopped or self._faults.strike("broker", 0.04):
                self._end(KafkaError.NOT_ENOUGH_REPLICAS)
            else:
                log = self._broker.topics[record.topic]
                log.append(Record(record.topic, len(log), **record.fields))
                self._end(KafkaError.REQUEST_TIMED_OUT if self._faults.strike("broker", 0.04) else None)

    def _end(self, error):
        record = self._queue.popleft()
        self._reports.append((record.report, error))
        if error:
            self._has_stopped = self._is_gapless
            self._faults.met["shop", json.loads(record.fields["value"])["number"]] += 1


class Consumer:
    """Each reads the whole topic from the committed offset, as two members do around a rebalance."""

    def __init__(self, broker, process, settings):
        self._broker, self._process = broker, process

    def subscribe(self, topics):
        [self._topic] = topics
        self._position = self._broker.offsets[self._topic]

    def poll(self, timeout_s):
        log, faults = self._broker.topics[self._topic], self._broker.faults
        if "broker" in faults.down or self._process.has_crashed or self._position == len(log):
            return None
        self._position += 1
        if faults.strike("broker", 0.02):  # whoever reads on skips this record
            return SimpleNamespace(error=lambda: KafkaError(KafkaError._BAD_COMPRESSION))
        return log[self._position - 1]

    def store_offsets(self, record):
        if not self._process.has_crashed and not self._broker.faults.strike("broker", 0.3):
            self._broker.offsets[self._topic] = record.offset() + 1

    def close(self):
        pass
