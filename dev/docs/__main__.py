"""`make docs`: write docs/reference, and the arguments in the blocking client's docstrings."""

from dev.docs.blocking_docstrings import sources
from dev.docs.markdown import REFERENCE
from dev.docs.reference import pages

REFERENCE.mkdir(exist_ok=True)
for name, text in pages().items():
    (REFERENCE / name).write_text(text)
for path, text in sources().items():
    path.write_text(text)
