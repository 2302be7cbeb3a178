"""Less common features, virtual hosts, the command line, and messages that cross protocols."""

import contextlib
import json
import ssl

import amqp
import pika
import pytest
from pika import BasicProperties as Props
from pika import exceptions as errors

import quorumlog
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.programs import InProcessProgram
from tests.harness.waiting import until
from tests.node.listeners.amqp.dead_letters import death, with_dead_letters
from tests.node.listeners.amqp.site import (
    PATIENCE,
    counts,
    exactly,
    holds,
    listen,
    numbers,
    private,
    pump,
    refused,
    send,
    take,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.main_path
def test_a_message_is_read_through_three_protocols(site, cluster):
    channel = site.channel()
    queue = site.queue(channel)
    send(channel, queue, b"body", content_type="text/plain", headers={"a": "b", "n": [1, None], "ql-key": "k"})
    wanted = {"a": b"b", "n": b"[1, null]", "content-type": b"text/plain", "delivery-mode": b"2"}
    wanted = b"k", b"body", wanted | {"amqp-exchange": b"", "amqp-routing-key": queue.encode()}
    assert [(one.key(), one.value(), dict(one.headers())) for one in cluster.read(queue)] == [wanted]
    with cluster.native.consumer(queue, start="earliest", stop="latest") as consumer:
        assert [(one.key, one.value, dict(one.headers)) for one in consumer] == [wanted]
    with cluster.native.worker(queue) as worker, next(iter(worker)) as job:
        assert (job.key, job.value, dict(job.headers)) == wanted
    holds(channel, queue, [])


def test_records_of_other_protocols_become_messages(site, cluster):
    channel = site.channel()
    queue, headers = site.queue(channel), {"ql-amqp": b"forged", "message-id": b"m", "raw": b"\xff"}
    cluster.send(queue, [{"value": b"kafka", "key": b"k", "headers": headers}])
    with cluster.native.producer() as producer:
        producer.send(queue, b"native", key=b"k", headers=headers)
    for value in b"kafka", b"native":
        method, properties, body = take(channel, queue)
        assert (method.routing_key, body, properties.message_id) == (queue, value, "m")
        assert properties.headers == {"ql-amqp": "forged", "raw": b"\xff", "ql-key": "k"}


def test_a_partitioned_topic_is_written_and_read(site, cluster):
    channel, topic, queue = site.channel(), cluster.topic(3), site.name(site.queues)
    refused(channel.connection, 406, lambda new: new.queue_declare(topic))
    cluster.native.queues.create(queue, topic=topic, dead_letters=None)
    for body in numbers(9):
        channel.basic_publish("ql.topics", topic, body, Props(headers={"ql-key": body}), mandatory=True)
    assert channel.queue_declare(queue).method.message_count == 9
    channel.basic_qos(prefetch_count=5)
    exactly(channel, got := listen(channel, queue), 5)
    channel.basic_ack(0, multiple=True)
    assert sorted(exactly(channel, got, 9)) == numbers(9)
    with pytest.raises(errors.UnroutableError):
        channel.basic_publish("ql.topics", "__groups", b"", mandatory=True)


def test_two_bound_queues_on_one_topic_get_one_copy_each(site, cluster):
    channel, topic, queues = site.channel(), cluster.topic(1), [site.name(site.queues) for _ in range(2)]
    exchange = site.exchange(channel, "fanout")
    for queue in queues:
        cluster.native.queues.create(queue, topic=topic, dead_letters=None)
        channel.queue_bind(queue, exchange)
    channel.basic_publish(exchange, "", b"once")
    for queue in queues:
        holds(channel, queue, [b"once"])


def test_alternate_exchanges_cycles_and_copies(site):
    channel = site.channel()
    rest, inner = site.exchange(channel, "fanout"), site.exchange(channel, "topic", internal=True)
    outer = site.exchange(channel, "direct", arguments={"alternate-exchange": rest})
    matched, unmatched = private(channel), private(channel)
    channel.exchange_bind(inner, outer, "a")
    channel.exchange_bind(outer, inner, "#")
    channel.queue_bind(matched, inner, "*")
    channel.queue_bind(unmatched, rest)
    channel.basic_publish(outer, "x", b"copy", Props(headers={"CC": ["y"], "BCC": ["a"]}))
    assert take(channel, matched)[1].headers == {"CC": ["y"]}
    channel.exchange_unbind(inner, outer, "a")
    channel.basic_publish(outer, "a", b"unbound")
    holds(channel, matched, [])
    holds(channel, unmatched, [b"unbound"])
    refused(channel.connection, 403, lambda new: new.basic_publish(inner, "", b""))
    refused(channel.connection, 406, lambda new: new.exchange_delete(rest, if_unused=True))


@pytest.mark.parametrize(
    ("overflow", "kept", "dead"),
    [("drop-head", b"1", [b"0"]), ("reject-publish", b"0", []), ("reject-publish-dlx", b"0", [b"1"])],
)
def test_overflow(site, overflow, kept, dead):
    channel = site.channel()
    queue, target = with_dead_letters(site, channel, {"x-max-length": 1, "x-overflow": overflow})
    with contextlib.nullcontext() if overflow == "drop-head" else pytest.raises(errors.NackError):
        send(channel, queue, *numbers(2))
    holds(channel, target, dead)
    holds(channel, queue, [kept])


def test_a_retry_loop_counts_deaths_and_a_cycle_of_expiries_ends(site):
    channel = site.channel()
    work, wait, loop = (site.name(site.queues) for _ in range(3))
    for name, target, more in (work, wait, {}), (wait, work, {"x-message-ttl": 1}), (loop, loop, {"x-message-ttl": 1}):
        channel.queue_declare(
            name, exclusive=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, **more}
        )
    send(channel, loop, b"")
    send(channel, work, b"")
    for _ in range(2):
        channel.basic_nack(take(channel, work, auto_ack=False)[0].delivery_tag, requeue=False)
    properties = take(channel, work)[1]
    assert (death(properties), properties.headers["x-death"][1]["count"]) == (("expired", wait, 2), 2)
    counts(channel, loop, 0)
    exactly(channel, listen(channel, loop), 0)


def test_exclusive_use_and_cancellation(site, cluster):
    channel, other, cancelled = site.channel(), site.connect(), []
    queue, mine = site.queue(channel), private(channel)
    channel.add_on_cancel_callback(cancelled.append)
    channel.queue_bind(queue, "amq.direct")
    listen(channel, queue, exclusive=True)
    refused(other, 403, lambda new: listen(new, queue))
    refused(other, 405, lambda new: listen(new, mine))
    refused(other, 406, lambda new: new.queue_delete(queue, if_unused=True))
    cluster.native.queues.delete(queue)
    pump(channel, lambda: cancelled, "basic.cancel")
    assert queue not in [one.destination for one in cluster.native.amqp.describe().bindings]


@pytest.mark.timeout(300)
def test_virtual_hosts_and_the_command_line(site, cluster):
    def cli(*words):
        return InProcessProgram(cluster.bootstrap).run("amqp", *words).stdout

    cli("create-vhost", "staging")
    channel, name = site.connect(virtual_host="staging").channel(), "a b\x1b[2J"
    channel.queue_declare(name)
    channel.queue_bind(name, "amq.match", "k", {"x-match": "any", "raw": b"\xff"})
    (queue,) = json.loads(cli("queues", "--vhost=staging", "--output=json"))
    for hidden in name, queue["stored_as"]:
        refused(site.connect(), 404, lambda new, hidden=hidden: new.basic_get(hidden))
    assert "ql.topics" in cli("exchanges")
    assert '{"raw": "ff", "x-match": "any"}' in (table := cli("bindings"))
    assert "\x1b" not in table
    with pytest.raises(quorumlog.InvalidRequest, match="still has queues"):
        cluster.native.amqp.delete_vhost("staging")
    channel.queue_delete(name)
    cli("delete-vhost", "staging")
    assert json.loads(cli("vhosts", "--output=json")) == ["/"]


def check_that_no_delivery_hides_in_a_tls_record(channel, port, folder):
    """Celery reads one message, and then polls the socket."""
    bodies, got = [b"a", b"b" * 300_000, b"c", b"d"], []
    send(channel, "q", *bodies)
    files = {"ca_certs": folder / "ca.crt", "certfile": folder / "tls.crt", "keyfile": folder / "tls.key"}
    counts(channel, "q", len(bodies))
    with amqp.Connection(f"127.0.0.1:{port}", login_method="EXTERNAL", ssl=files) as connection:
        connection.channel().basic_consume("q", callback=lambda message: got.append(message.body))
        while len(got) < len(bodies):
            assert not connection.sock.pending()
            connection.drain_events(PATIENCE)
    assert got == bodies


def test_with_tls_a_certificate_names_the_user_deliveries_come_at_once_and_a_stopping_node_says_so(tmp_path):
    (port,), pki = free_ports(1), tmp_path / "pki"
    with contextlib.ExitStack() as stack:
        stack.callback((nodes := Cluster(1, folder=tmp_path, bare=True)).clean_up)
        node, program, own = nodes.node(1), InProcessProgram(nodes.bootstrap), pki / "client-app"
        program.run("cert", pki, "--node=1=127.0.0.1", "--client=app")
        node.configure(tls=pki / "node-1", amqp_address=f"127.0.0.1:{port}")
        node.start()
        until(lambda: "is uninitialized" in node.output())
        program.run("cluster", "init", f"--node=1={node.peer_address}", "--tls", own, "--timeout", 60)
        context = ssl.create_default_context(cafile=own / "ca.crt")
        context.load_cert_chain(own / "tls.crt", own / "tls.key")
        login = {"ssl_options": pika.SSLOptions(context), "credentials": pika.credentials.ExternalCredentials()}
        channel = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, **login)).channel()
        channel.queue_declare("q")
        send(channel, "q", b"", user_id="app")
        assert take(channel, "q")[1].user_id == "app"
        check_that_no_delivery_hides_in_a_tls_record(channel, port, own)
        node.process.terminate()
        with pytest.raises(errors.ConnectionClosedByBroker, match="320"):
            channel.connection.sleep(PATIENCE)
