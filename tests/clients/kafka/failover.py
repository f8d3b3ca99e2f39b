"""Kills a shard's leader and then the group coordinator, under three idempotent producers and a group of three consumers.

Each Python client provides one producer and one consumer.
"""

from collections.abc import Iterator
from concurrent.futures import Future
from itertools import count
from threading import Event

import confluent_kafka

from background import in_background
from clients import CONFLUENT, PYTHON_CLIENTS, Message
from cluster import PARTITIONS, WITHIN_SECONDS, Cluster, wait_until

TOPIC = "orders"
PAUSE_SECONDS = 0.02


class Workload:
    def __init__(self, cluster: Cluster, observer: confluent_kafka.Consumer) -> None:
        self.observer = observer
        self.sent: dict[str, list[Message]] = {client.name: [] for client in PYTHON_CLIENTS}
        self.consumed: list[Message] = []
        self.committed = [-1] * PARTITIONS
        self.stop_producers, self.stop_consumers = Event(), Event()
        target = cluster.target
        self.producers = [in_background(client.produce, target, TOPIC, self.messages(client.name), None, True) for client in PYTHON_CLIENTS]
        self.consumers = [in_background(client.follow, target, TOPIC, self.consumed, self.stop_consumers.is_set) for client in PYTHON_CLIENTS]

    def messages(self, producer: str) -> Iterator[Message]:
        for number in count():
            if self.stop_producers.wait(PAUSE_SECONDS):
                return
            self.sent[producer].append(Message(number % PARTITIONS, b"%d" % number, producer.encode()))
            yield self.sent[producer][-1]

    def observe(self) -> None:
        """Fails if a client has failed or a committed offset has gone back."""
        for task in filter(Future.done, self.producers + self.consumers):
            task.result()
        try:
            offsets = self.observer.committed([confluent_kafka.TopicPartition(TOPIC, partition) for partition in range(PARTITIONS)], 1)
        except confluent_kafka.KafkaException:
            return
        for found in (found for found in offsets if not found.error):
            offset, before = max(found.offset, -1), self.committed[found.partition]
            assert offset >= before, f"the committed offset of partition {found.partition} went back from {before} to {offset}"
            self.committed[found.partition] = offset

    def wait_for_commits(self, when: str, wanted: list[Message]) -> None:
        """Waits until these messages are consumed, and the group has committed offsets beyond them."""

        def are_committed() -> bool:
            self.observe()
            offsets = {(message.key, message.value): message.offset for message in self.consumed[:]}
            return all(offsets.get((message.key, message.value), float("inf")) < self.committed[message.partition] for message in wanted)

        wait_until(f"the group commits {when}", are_committed)

    def wait_for_progress(self, when: str) -> None:
        """Waits for a new message of every producer in every partition."""
        upcoming = [(name, len(sent) + step) for name, sent in self.sent.items() for step in range(PARTITIONS)]
        self.wait_for_commits(when, [Message(number % PARTITIONS, b"%d" % number, name.encode()) for name, number in upcoming])

    def roles(self) -> tuple[int, set[int]]:
        """Returns the coordinator, which Metadata names as the controller, and the other nodes that lead a shard."""
        metadata = self.observer.list_topics(TOPIC, WITHIN_SECONDS)
        return metadata.controller_id, {partition.leader for partition in metadata.topics[TOPIC].partitions.values()} - {metadata.controller_id}


def messages_and_offsets_survive_failovers(cluster: Cluster) -> None:
    with CONFLUENT.consumer(cluster.target, TOPIC) as observer:
        load = Workload(cluster, observer)
        try:
            load.wait_for_progress("at first")
            wait_until("another node than the coordinator leads a shard", lambda: load.roles()[1])
            cluster.kill(leader := min(load.roles()[1]))
            load.wait_for_progress("without the shard's leader")
            cluster.start(leader)
            cluster.wait_until_ready()
            cluster.kill(load.roles()[0])
            load.wait_for_progress("without the coordinator")
            load.stop_producers.set()
            for producer in load.producers:
                producer.result(WITHIN_SECONDS)
            load.wait_for_commits("the last messages", [message for sent in load.sent.values() for message in sent])
        finally:
            load.stop_producers.set()
            load.stop_consumers.set()
        for consumer in load.consumers:
            consumer.result(WITHIN_SECONDS)
        load.observe()

    stored = CONFLUENT.read_all(cluster.target, TOPIC)
    for partition in range(PARTITIONS):
        here = [message for message in stored if message.partition == partition]
        for name, sent in load.sent.items():
            values = [message.value for message in here if message.key == name.encode()]
            assert values == [message.value for message in sent[partition::PARTITIONS]], f"{name}, partition {partition}: {values}"
        # After a rebalance, a consumer may repeat messages.
        first_seen = {message.offset: message for message in load.consumed if message.partition == partition}
        assert list(first_seen.values()) == here, f"partition {partition} was consumed in the order {list(first_seen)}"
