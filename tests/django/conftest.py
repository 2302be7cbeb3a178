import os
from importlib.util import find_spec

# Django 6 needs Python 3.12, so `make test-newest` runs these.
collect_ignore_glob = [] if os.environ.get("REQUIRE_DJANGO") or find_spec("django") else ["*"]
