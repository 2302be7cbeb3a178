"""Parses the amounts of quotas and limits. Raises ValueError with a message for the user."""

from quorumlog.aio.managing.quotas import Amount
from quorumlog.common.numbers import parse_whole
from quorumlog.common.units import parse_size
from quorumlog.proto.quotas import UNLIMITED


def parse_amount(name: str, text: str) -> Amount:
    """Return the value of the rate or limit `name`."""
    if text.strip().lower() == "unlimited":
        return "unlimited"
    amount = text.removesuffix("/s")
    number = parse_size(amount) if name.endswith("bytes") else parse_whole(amount, 1)
    if not 0 < number < UNLIMITED:
        raise ValueError(f"{text!r} is out of range: give 1 or more, or 'unlimited'")
    return number
