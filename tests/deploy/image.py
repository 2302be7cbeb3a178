"""What deploy/Containerfile says."""

import json
import re
import shlex

from tests.deploy.tools import DEPLOY

_TEXT = (DEPLOY / "Containerfile").read_text().replace("\\\n", "")
BUILD_STEPS, _LAST_STEPS = (re.findall(r"^([A-Z]+) (.*)", stage, re.MULTILINE) for stage in _TEXT.split("\nFROM ")[1:])
_LAST = dict(_LAST_STEPS)

PREFIX: str = _LAST["COPY"].split()[-1]
USER = int(_LAST["USER"].partition(":")[0])
VOLUME: str = _LAST["VOLUME"]
ENVIRONMENT = dict(pair.split("=", 1) for pair in shlex.split(_LAST["ENV"]))
ENTRYPOINT: list[str] = json.loads(_LAST["ENTRYPOINT"])
COMMAND: list[str] = json.loads(_LAST["CMD"])
HEALTH_CHECK: list[str] = json.loads(_LAST["HEALTHCHECK"].partition(" CMD ")[2])
