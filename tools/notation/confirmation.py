"""The code with which a user confirms a preview, such as `10-3fa9c1_25_10`."""

import re
from dataclasses import dataclass
from typing import Final, Self, override

from quorumlog.errors import InvalidRequest

_FORM: Final = re.compile(r"([0-9]{1,19})(?:-([0-9a-f]{6})((?:_[0-9]{1,19})*))?")


@dataclass(frozen=True, slots=True)
class Confirmation:
    """Written as `TOTAL-DIGEST_LIMIT_LIMIT...`. A user may also give a total alone."""

    total: int
    """The most messages that a call may take beyond what it names."""
    digest: str | None = None
    """Stands for the call, and for whom it hurts."""
    limits: tuple[int, ...] = ()
    """For each count of messages in the preview, named or not, the most that it may have grown to."""

    @override
    def __str__(self) -> str:
        digest = f"-{self.digest}" if self.digest else ""
        return f"{self.total}{digest}" + "".join(f"_{limit}" for limit in self.limits)

    @classmethod
    def parse(cls, text: str, option: str) -> Self:
        """Raises InvalidRequest. `option` shows how to confirm, with {} for the code."""
        if (match := _FORM.fullmatch(text.strip())) is None:
            hint = f"copy it from the refusal or a dry run; it looks like {option.format('10-3fa9c1_25_10')}"
            raise InvalidRequest(f"{text[:40]!r} is not a confirmation", hint=hint)
        limits = tuple(map(int, (match[3] or "").split("_")[1:]))
        return cls(int(match[1]), match[2], limits)
