"""The file of `setup create --archive-keys`."""

from quorumlog.common.text import TextInvalid
from quorumlog.node.setup.archive_keys import parse_keys
from quorumlog.node.setup.host.archive_keys import with_keys


def archive_keys(data: bytes) -> None:
    """The keys are refused, or read back from the file that a host gets, where they are only AWS_* variables."""
    try:
        keys = parse_keys(data.decode(errors="replace"))
    except TextInvalid:
        return
    written = with_keys("", keys)
    assert parse_keys(written) == keys
    assert all(line.startswith("AWS_") and not set(line) & set(" \t\"'\\$") for line in written.splitlines())
