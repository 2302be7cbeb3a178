"""`make docs`: write docs/reference."""

from tests.docs.markdown import REFERENCE
from tests.docs.reference import pages

REFERENCE.mkdir(exist_ok=True)
for name, text in pages().items():
    (REFERENCE / name).write_text(text)
