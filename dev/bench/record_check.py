"""The CPU time to check a Kafka record, with the codec of the Python that runs this: pure, or from a platform wheel."""

import time

from quorumlog.proto import kafka_records

RECORDS, REPEATS = 1000, 200
HEADERS = [("content-type", b"application/json"), ("source", b"shop"), ("version", b"3")]


def microseconds(headers: list[tuple[str, bytes]]) -> float:
    record = kafka_records.RecordColumns(
        values=[bytes(100)], keys=[bytes(8)], timestamps_ms=[0], headers=[tuple(headers)]
    )
    batch = b"".join(kafka_records.encode_record(record, 0, offset, 0) for offset in range(RECORDS))
    begin = time.process_time()
    for _ in range(REPEATS):
        list(kafka_records.validate_records(batch, RECORDS, 0, RECORDS * len(headers)))
    return 1e6 * (time.process_time() - begin) / RECORDS / REPEATS


if __name__ == "__main__":
    codec = "pure" if kafka_records.__file__.endswith(".py") else "compiled"
    print(f"{codec}: {microseconds([]):.2f} µs without headers, {microseconds(HEADERS):.2f} µs with three")
