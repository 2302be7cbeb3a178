"""The text form of a queue's rate, such as `10/s`."""

import re
from typing import Final

RATE_FORM: Final = "a number above 0 followed by /s, /m or /h, such as '10/s'"
_RATE: Final = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)/([smh])")
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600}


def per_second(rate: object) -> float:
    """Return the deliveries per second, or 0 if it is not a valid rate."""
    match = _RATE.fullmatch(rate) if isinstance(rate, str) else None
    return float(match[1]) / _SECONDS[match[2]] if match else 0.0
