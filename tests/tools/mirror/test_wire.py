"""The requests that the mirror adds to aiokafka have the same bytes with each release of it that we allow."""

from io import BytesIO

from quorumlog.tools.mirror.kafka_wire import NO_ID, GroupOffsets, Metadata


def sent(request):
    return request.build_request_header(7, "m").encode() + request.encode()


def test_flexible_requests_end_their_header_and_each_part_with_no_tags():
    assert sent(GroupOffsets(["g"])) == bytes.fromhex("0009 0008 00000007 00016d 00  02 0267 00 00  00 00")
    assert sent(Metadata(["t"])) == bytes.fromhex(f"0003 000a 00000007 00016d 00  02 {NO_ID.hex()} 0274 00  000000 00")


def test_unknown_tags_in_a_response_are_skipped():
    partition = "00000003 0000000000000009 ffffffff 01 0000  01 05 02abcd"
    data = BytesIO(bytes.fromhex(f"00000007 00  00000000 02 0267 02 0274 02 {partition} 00 001e 00 00"))
    request = GroupOffsets(["g"])
    assert request.parse_response_header(data).correlation_id == 7
    assert request.RESPONSE_TYPE.decode(data).groups == [("g", [("t", [(3, 9, -1, "", 0)])], 30)]
