"""Matching and containment agree with a regular expression, for all short filters and topics."""

import re
from itertools import product

from quorumlog.common.mqtt_matching import covers
from quorumlog.node.security.decisions import check_acl
from quorumlog.node.util.mqtt_filters import Trie, intersection, is_filter, is_topic, overlap
from quorumlog.proto import client_pb2 as pb


def names(levels, depth):
    """All paths of at most `depth` of these levels."""
    return [b"/".join(one) for count in range(1, depth + 1) for one in product(levels, repeat=count)]


FILTERS = list(filter(is_filter, names((b"a", b"$s", b"", b"+", b"#"), 3)))
TOPICS = list(filter(is_topic, names((b"a", b"b", b"$s", b""), 4)))


def matched_by(name):
    """The TOPICS that the filter `name` matches. In MQTT, a wildcard at the start matches no topic with a $ there."""
    pattern = name.replace(b"$", rb"\$").replace(b"+", b"[^/]*").replace(b"/#", b"(/.*)?").replace(b"#", b".*")
    return {one for one in TOPICS if re.fullmatch(pattern, one) and not (one[:1] == b"$" and name[:1] in b"+#")}


def test_tries_and_comparisons_of_filters():
    expected = {name: matched_by(name) for name in FILTERS}
    by_filter = Trie()
    by_topic = Trie()
    for trie, paths in (by_filter, FILTERS), (by_topic, TOPICS):
        for path in paths:
            trie.put(path, path)
    for name in FILTERS:
        assert sorted(filter(None, by_topic.of_topics(name))) == sorted(expected[name]), name
    for topic in TOPICS:
        assert sorted(by_filter.of_filters(topic)) == sorted(one for one in FILTERS if topic in expected[one]), topic
    for one, other in product(FILTERS, repeat=2):
        if covers(one, other):
            assert expected[one] >= expected[other], (one, other)
        if not overlap(one, other):
            assert expected[one].isdisjoint(expected[other]), (one, other)
        elif both := intersection(one, other):  # no topic is empty
            assert expected[both] == expected[one] & expected[other], (one, other)
    assert covers(b"a/#", b"a/+/#")
    for name in FILTERS:
        by_filter.delete(name)
    assert not by_filter


def test_an_acl_that_would_match_nothing_is_refused():
    def refusal(name):
        return check_acl(pb.Acl(principal="*", operation="read", resource_type="mqtt-topic", name=name, deny=True))

    # A shared subscription's prefix, and the placeholders of other brokers.
    assert all(map(refusal, ["$share/g/jobs/#", "a/{username}/#", "a/${user}", "a/${clientid}", "%u/#", "a/%c"]))
    # quorumlog's own placeholder, and names that only look like such mistakes.
    assert not any(map(refusal, ["a/{user}/#", "a/{6f1c}/#", "load/%cpu", "$aws/#", "*"]))
