"""The codec against pamqp, and topic matching against a plain recursive definition."""

import re
from collections import Counter
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pamqp import commands, decode, encode, frame

from quorumlog.common.amqp.bindings import Binding, BindingIndex, choose_by_hash
from quorumlog.node.listeners.amqp.codec import Method, decode_method, method_frame
from quorumlog.node.util.patterns import matcher
from quorumlog.proto.amqp_fields import Malformed, check_table, decode_table, encode_table, long_string

pytestmark = pytest.mark.processes

TYPES = {"B": "octet", "H": "short", "-": "short", "I": "long", "Q": "longlong", "b": "bit", "n": "shortstr"}
TYPES |= {"s": "shortstr", "L": "longstr", "T": "table"}
NAMES = st.text(max_size=4)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | NAMES,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=6,
)


def test_methods_have_the_layouts_of_the_specification():
    for method in Method:
        theirs = commands.INDEX_MAPPING[int.from_bytes(method.prefix)]
        assert theirs.name.lower() == str(method).replace("-", "")
        assert [TYPES[kind] for kind in method.layout] == [theirs.amqp_type(name) for name in theirs.attributes()]
    data = frame.marshal(commands.Queue.Declare(queue="q", durable=True, nowait=True), 7)
    method, arguments = decode_method(data[7:-1])
    assert (arguments, method_frame(7, method, *arguments)) == (["q", False, True, False, False, True, b""], data)


@pytest.mark.sweep(quick=0)
@given(st.dictionaries(NAMES, VALUES, min_size=1, max_size=3))
def test_tables_agree_with_pamqp(table):
    check_table(theirs := encode.field_table(table)[4:])
    assert decode_table(theirs) == table == decode.field_table(long_string(encode_table(table)))[1]
    with pytest.raises(Malformed):
        check_table(theirs[:-1])


def matches(pattern, key):
    if pattern[:1] == ["#"]:
        return any(matches(pattern[1:], key[skipped:]) for skipped in range(len(key) + 1))
    return pattern[0] in ("*", key[0]) and matches(pattern[1:], key[1:]) if pattern and key else pattern == key


def binding(words, name="q"):
    return Binding("/", "x", str(name), False, ".".join(words).encode(), b"")


KEYS = st.lists(st.lists(st.sampled_from("ab*#"), max_size=5), min_size=1, max_size=6)


@given(KEYS, KEYS)
def test_topic_patterns(patterns, keys):
    index, bindings = BindingIndex("topic"), {binding(words, n): words for n, words in enumerate(patterns)}
    for one in bindings:
        index.add(one)
    while bindings:
        wanted = [one for one, words in bindings.items() if any(matches(words, key) for key in keys)]
        assert sorted(index.match([".".join(key).encode() for key in keys], {})) == wanted
        index.remove(bindings.popitem()[0])
    assert not index._root.children


EXACT = (bool, Decimal)
"""These types equal no number of another type."""
HEADERS = st.dictionaries(
    st.sampled_from(["a", "b", "x-c"]), st.sampled_from([None, "v", b"v", "w", 1, 1.0, True, Decimal(1), [1], {"k": 1}])
)


def headers_match(mode, wanted, headers):
    def plain(value):
        return value.encode() if isinstance(value, str) else (value, type(value)) if type(value) in EXACT else value

    results = [
        name in headers and (value is None or plain(value) == plain(headers[name]))
        for name, value in wanted.items()
        if mode.endswith("-x") or name != "x-c"
    ]
    return all(results) if mode.startswith("all") else any(results)


@given(st.lists(st.tuples(st.sampled_from(["all", "any", "all-with-x", "any-with-x"]), HEADERS), max_size=6), HEADERS)
def test_header_bindings(rules, headers):
    index = BindingIndex("headers")
    bindings = {}
    for number, (mode, wanted) in enumerate(rules):
        one = binding([], number)._replace(arguments=encode_table({"x-match": mode, **wanted}))
        bindings[one] = headers_match(mode, wanted, headers)
        index.add(one)
    while bindings:
        assert sorted(index.match([], headers)) == [one for one, matching in bindings.items() if matching]
        index.remove(bindings.popitem()[0])
    assert not index._headers._by_header


def test_a_message_is_tested_against_few_of_many_header_bindings(monkeypatch):
    index = BindingIndex("headers")
    for tenant in range(1000):
        index.add(binding([], tenant)._replace(arguments=encode_table({"type": "order", "tenant": tenant})))
    compared = []
    monkeypatch.setattr("quorumlog.common.amqp.bindings._same", lambda a, b: compared.append(a) or a == b)
    assert [one.destination for one in index.match([], {"type": "order", "tenant": 7})] == ["7"]
    assert len(compared) <= 4


def test_a_pattern_that_would_make_backtracking_endless():
    (index := BindingIndex("topic")).add(binding("#a" * 63 + "b"))
    assert [len(list(index.match([b"a." * 127 + last], {}))) for last in (b"a", b"b")] == [0, 1]


def test_hashing_follows_the_weights_and_moves_keys_only_to_a_new_queue():
    bindings = [Binding("/", "x", name, False, weight, b"") for name, weight in (("a", b"1"), ("b", b"3"), ("c", b"4"))]
    before, after = (
        [choose_by_hash(some, b"%d" % n)[0].destination for n in range(2000)] for some in (bindings[:2], bindings[::-1])
    )
    assert Counter(after) == pytest.approx({"a": 250, "b": 750, "c": 1000}, rel=0.15)
    assert all(new in (old, "c") for old, new in zip(before, after, strict=True))


@given(
    st.lists(st.sampled_from([*"ab.()|*$", r"\)", "[)|]", "(a|b)"]), max_size=4),
    st.text("ab.()|*$", max_size=3),
    st.text("ab)", max_size=3),
)
def test_a_leading_lookahead_matches_as_in_other_engines_or_is_refused(excluded, rest, name):
    pattern = f"^(?!{''.join(excluded)}){rest}"
    try:
        ours, theirs = matcher(pattern), re.compile(pattern)
    except ValueError, re.error:
        return
    assert bool(ours(name)) == bool(theirs.search(name))
