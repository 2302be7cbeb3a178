"""One node of Apache Kafka on loopback. `python -m dev.bench.compare.install kafka` installs it."""

from confluent_kafka.admin import AdminClient, NewTopic

from dev.bench.compare.clusters import Kafka
from dev.bench.compare.job import HOST
from tests.harness.ports import free_ports
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import LOG, KafkaCluster, fresh
from tests.node.tls.pki import Pki

USER, PASSWORD = "mirror", "s3cret-of-the-source"


class OneKafka(Kafka):
    """`plain` is open. `secure` wants TLS with a client certificate, and SASL."""

    JVM = "-Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1"

    def __init__(self, peers, folder):
        super().__init__(peers, folder)
        # From this worker's share, because the JVM binds them much later.
        self.ports, self._peer_ports = free_ports(1), free_ports(1)
        self.plain, self.secure = (f"{HOST}:{port}" for port in self.ports + free_ports(1))
        self.pki = Pki(folder / "pki")

    def _settings(self):
        tls, listeners = self.pki.node(1), f"PLAINTEXT://{self.plain},SASL_SSL://{self.secure}"
        keystore = self._write("keystore.pem", (tls / "tls.key").read_text(), (tls / "tls.crt").read_text())
        jaas = "listener.name.sasl_ssl.{}.sasl.jaas.config=org.apache.kafka.common.security.{} required {};".format
        return [
            f"listeners={listeners},CONTROLLER://{HOST}:{self._peer_ports[0]}",
            f"advertised.listeners={listeners}",
            "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
            "listener.name.sasl_ssl.ssl.client.auth=required",
            "ssl.keystore.type=PEM",
            f"ssl.keystore.location={keystore}",
            "ssl.truststore.type=PEM",
            f"ssl.truststore.location={tls / 'ca.crt'}",
            "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512",
            jaas("plain", "plain.PlainLoginModule", f'user_{USER}="{PASSWORD}"'),
            jaas("scram-sha-512", "scram.ScramLoginModule", ""),
            "offsets.topic.replication.factor=1",
            "offsets.topic.num.partitions=1",
            "transaction.state.log.replication.factor=1",
            "transaction.state.log.min.isr=1",
            "transaction.state.log.num.partitions=1",
            "group.initial.rebalance.delay.ms=0",
            "broker.session.timeout.ms=120000",
            "log.retention.hours=1000",
            "log.cleaner.backoff.ms=200",
            "log.cleaner.dedupe.buffer.size=2000000",
        ]


class RealKafka(KafkaCluster):
    """The same helpers, for a running `OneKafka`."""

    def __init__(self, server):
        self.server, self.kafka = server, server.plain
        self.admin = AdminClient(self.settings(), logger=LOG)

    def topic(self, partitions=1, name=None, **configs):
        name, configs = name or fresh(), {key.replace("_", "."): str(value) for key, value in configs.items()}
        self.admin.create_topics([NewTopic(name, partitions, 1, config=configs)])[name].result(2 * WAIT)
        until(lambda: sum(leader > 0 for leader in self.leaders(name)) == partitions, "leaders")
        return name
