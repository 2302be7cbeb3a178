"""The inputs that are kept: a file for each target, a line of base64 for each input."""

import base64
from collections.abc import Iterable
from pathlib import Path
from typing import Final

FOLDER: Final = Path(__file__).parent / "inputs"


def read_corpus(target: str) -> list[bytes]:
    return [base64.b64decode(line) for line in (FOLDER / f"{target}.base64").read_bytes().splitlines()]


def write_corpus(target: str, inputs: Iterable[bytes]) -> None:
    (FOLDER / f"{target}.base64").write_bytes(b"".join(base64.b64encode(one) + b"\n" for one in sorted(set(inputs))))
