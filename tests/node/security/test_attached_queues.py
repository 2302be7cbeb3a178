"""A queue on another team's topic gives no way around that topic's ACLs, and cannot crowd other readers out."""

import grpc
import pytest

from quorumlog import NotAuthorized
from quorumlog.proto.names import group_queue_name
from tests.harness.waiting import until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.site import acl_of
from tests.node.security.teams import send, team

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def group_queue(site, user, group, topic, **policy):
    name, policy = group_queue_name("rocketmq", group, topic), {"follows_retention": True, "dead_letters": ""} | policy
    return site.rpc("CreateQueue", user, name=name, topic=topic, group=group, group_type="rocketmq", policy=policy)


def refusal_of_next_letter(site, name):
    queues = site.native.queues
    queue = queues.describe(name)
    send(site.native, queue.topic)
    until(lambda: queues.describe(name).problems or queues.peek(queue.dead_letters))
    assert not queues.peek(queue.dead_letters)
    return queues.describe(name).problems[0]


def test_no_route_brings_a_former_reader_new_records(site, client):
    topic, own, admin = site.topic(), fresh(), site.native
    team(site, topic, "write topic *")  # the topic's owner inherits no route
    user = team(site, own, grant := f"all topic {topic}", f"!write topic {own}.closed*")
    shop, attached = client(user).queues, {"topic": topic, "ttl": "1ms"}
    shop.create(f"{own}.closed", follow_retention=True, **attached)
    shop.create(f"{own}.back", follow_retention=True, dead_letters=None, **attached)
    shop.alter(f"{own}.back", dead_letters=True)
    shop.create(f"{own}.holding", **attached)
    shop.create(f"{own}.named", dead_letters=f"{own}.failed", **attached)
    shop.create(f"{own}.left", **attached)
    team(site, f"{own}.left", f"read topic {topic}")
    admin.acls.add(acl_of(user, f"!all topic {own}.left"))
    admin.queues.create(f"{own}.unrecorded", follow_retention=True, **attached)
    group_queue(site, user, own, topic, ttl_ms=1, dead_letters=f"{own}.group")
    routes = {one.name: one.dead_letters for one in admin.queues.list() if one.topic == topic}
    assert len(routes) == 7

    admin.acls.remove(acl_of(user, grant))
    send(admin, topic)
    until(lambda: all(admin.queues.describe(name).problems or shop.peek(dead) for name, dead in routes.items()))
    assert [name for name, dead in routes.items() if shop.peek(dead)] == []
    assert all(f"acl add {user}" in admin.queues.describe(name).problems[0] for name in routes)
    admin.acls.add(acl_of(user, grant))
    until(lambda: all(len(shop.peek(dead)) == 1 for dead in routes.values()))


def test_only_a_reader_can_take_over_a_refused_route(site, client):
    topic, own = site.topic(), fresh()
    first, second = (team(site, own, f"all topic {topic}") for _ in range(2))
    client(first).queues.create(own, topic=topic, ttl="1ms")
    site.native.acls.add(acl_of(first, f"!read topic {topic}"))
    with pytest.raises(NotAuthorized, match="no read permission"):
        client(first).queues.alter(own, dead_letters=True)
    assert f"queue alter {own}" in refusal_of_next_letter(site, own)
    client(second).queues.alter(own, dead_letters=f"{own}.new")
    until(lambda: site.native.queues.peek(f"{own}.new"))


@pytest.mark.parametrize("maker", ["administrator", "provisions", "moved", "deleted"])
def test_letters_of_a_queue_in_use_reach_a_team_that_reads_only_them(site, client, maker):
    topic, own, admin = site.topic(), fresh(), site.native
    site.user(f"read topic {own}", f"read topic {topic}")
    on_call = client(team(site, own))
    grants = [f"all topic {own}*", f"all topic {topic}"]
    queues = client(user := "admin" if maker == "administrator" else site.user(*grants)).queues
    queues.create(own, topic=topic, ttl="1ms")
    if maker == "provisions":
        admin.acls.add(acl_of(user, "!read topic *"))
        queues.alter(own, dead_letters=True)
    elif maker == "moved":
        admin.acls.remove([acl_of(user, grant) for grant in grants])
    elif maker == "deleted":
        admin.users.delete(user)
    send(admin, topic)
    until(lambda: admin.queues.describe(own).problems or on_call.queues.peek(f"{own}.dead"))
    assert on_call.queues.peek(f"{own}.dead")


@pytest.mark.parametrize("operator", [None, "write", "all"])
def test_a_route_of_release_0_2_serves_a_team_that_never_read_the_topic(site, client, operator):
    topic, own, admin = site.topic(), fresh(), site.native
    on_call = client(team(site, own)).queues
    admin.queues.create(own, topic=topic, ttl="1ms")  # without a maker, as 0.2 stores every queue
    if operator:
        user = site.user(f"alter-configs topic {own}", f"alter-configs topic {topic}", f"{operator} topic {own}.dead")
        client(user).queues.alter(own, dead_letters=True)
    send(admin, topic)
    until(lambda: admin.queues.describe(own).problems or on_call.peek(f"{own}.dead"))
    assert on_call.peek(f"{own}.dead")


def test_only_a_reader_can_give_a_following_queue_a_route(site, client):
    topic, own = site.topic(), fresh()
    site.native.queues.create(own, topic=topic, follow_retention=True, dead_letters=None)
    with pytest.raises(NotAuthorized, match="no read permission"):
        client(team(site, own, f"alter-configs topic {topic}")).queues.alter(own, dead_letters=True)


@pytest.mark.parametrize("follows", [False, True])
def test_a_route_that_an_administrator_chooses_is_permitted(site, follows):
    topic, own, admin = site.topic(), fresh(), site.native
    user = team(site, own, grant := f"all topic {topic}")
    policy = {"ttl_ms": 1, "follows_retention": follows}
    site.rpc("CreateQueue", user, name=own, topic=topic, policy=policy, by_administrator=True)
    admin.queues.create(f"{own}.other", topic=topic, ttl="1ms", dead_letters=f"{own}.named", follow_retention=follows)
    admin.acls.remove(acl_of(user, grant))
    problem = refusal_of_next_letter(site, own)
    admin.queues.alter(own, dead_letters=problem.partition("--dead-letters ")[2])
    until(lambda: admin.queues.peek(f"{own}.dead") and admin.queues.peek(f"{own}.named"))


def test_a_provisioned_queue_gives_a_former_worker_no_records(site, client):
    topic, own = site.topic(), fresh()
    maker, worker = site.user(f"create topic {own}*", f"all topic {topic}"), site.user(f"read topic {own}*")
    client(maker).queues.create(own, topic=topic, ttl="1ms")
    site.native.users.delete(maker)
    assert worker in refusal_of_next_letter(site, own)


def test_a_former_writer_sends_no_letters_through_an_attached_dead_letter_queue(site, client):
    topic, own = site.topic(), fresh()
    queues = client(user := team(site, own, f"read topic {topic}", grant := f"write topic {topic}")).queues
    queues.create(f"{own}.dead", topic=topic, follow_retention=True, dead_letters=None)
    queues.create(own, ttl="1ms")
    site.native.acls.remove(acl_of(user, grant))
    assert "no write permission" in refusal_of_next_letter(site, own)


def test_a_deleted_users_route_serves_only_a_team_that_reads_the_topic(site):
    topic, own = site.topic(), fresh()
    maker, heir = team(site, own, f"read topic {topic}"), site.user(f"all topic {own}*")
    name = group_queue(site, maker, own, topic, ttl_ms=1, dead_letters=own).queue.name
    site.native.users.delete(maker)
    refusal_of_next_letter(site, name)
    site.native.acls.add(acl_of(heir, f"read topic {topic}"))
    until(lambda: site.native.queues.peek(own))


def test_a_reader_leaves_room_for_the_queues_of_others(site):
    def share_group(group):
        topics = [{"topic_name": topic, "partitions": [{"partition_index": 0, "start_offset": 0}]}]
        return str(wire.call("AlterShareGroupOffsets", 0, group_id=group, topics=topics))

    def join(group):
        member = {"group_id": group, "member_id": "m", "member_epoch": 0, "subscribed_topic_names": [topic]}
        return str(wire.call("ShareGroupHeartbeat", 1, **member))

    def count():
        return sum(one.topic == topic for one in site.native.queues.list())

    topic, own = site.topic(), fresh()
    user, other = (team(site, own, f"read topic {topic}") for _ in range(2))
    for number in range(14):
        assert not group_queue(site, user, f"{own}{number}", topic).error.code
    with site.kafka_login(user) as wire:
        until(lambda: share_group(f"{own}.reset") and count() == 15)
        until(lambda: join(f"{own}.joined") and count() == 16)
        with pytest.raises(grpc.RpcError, match="16 queues"):
            group_queue(site, user, own, topic)
        until(lambda: "16 queues" in share_group(f"{own}.a"))
        until(lambda: "16 queues" in join(f"{own}.b"))
    native = {"name": own, "topic": topic, "policy": {"follows_retention": True}, "creator": other}
    with pytest.raises(grpc.RpcError, match=f"acl add {user}"):
        site.rpc("CreateQueue", user, **native)
    assert not group_queue(site, other, own, topic).error.code
    assert user not in str(site.rpc("ListQueues", other))
    site.native.acls.add(acl_of(user, f"alter topic {topic}"))
    assert not site.rpc("CreateQueue", user, **native).error.code


def test_only_a_reader_of_the_topic_sees_a_fair_queues_keys(site, client):
    topic, own = site.topic(), fresh()
    site.native.queues.create(own, topic=topic, fair_by="key")
    with site.native.producer() as producer:
        producer.send(topic, b"job", key="secret")
    reader = client(team(site, own, f"read topic {topic}"))
    until(lambda: [one.key for one in reader.queues.describe(own).keys] == [b"secret"])
    assert client(team(site, own, f"describe topic {topic}")).queues.describe(own).keys is None
