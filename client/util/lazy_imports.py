"""Keeps imports out of signal handlers and exit hooks where Python defers all imports, as with `-X lazy_imports=all`.

There, any first use of a name may import. A signal can interrupt that import, and a handler that needs the same module
then fails, or waits for the client's thread, which waits for the import. `quorumlog` imports this module first, so keep
its own imports cheap.
"""

import sys
import types
from collections.abc import Callable
from typing import Any

_PACKAGES = sys.stdlib_module_names | {
    *("quorumlog", "cramjam", "google_crc32c", "grpc", "hpack", "opentelemetry", "pythonjsonlogger"),
}
"""What the client runs while it closes, besides protobuf."""

_sys: Any = sys  # the names for lazy imports are new in Python 3.15
_modules_finished = 0
"""How many modules there were when `finish_imports` last returned."""


def _are_all_lazy() -> bool:
    return sys.version_info >= (3, 15) and _sys.get_lazy_imports() == "all"


class _OwnImportsAtOnce:
    """A filter for lazy imports. It leaves those of other packages to the filter that the program had set."""

    def __init__(self, previous: Callable[..., bool] | None) -> None:
        self._previous = previous

    def __call__(self, importer: str | None, *imported: object) -> bool:
        if importer is not None and importer.partition(".")[0] == "quorumlog":
            return False
        return self._previous is None or self._previous(importer, *imported)


def keep_own_imports_eager() -> None:
    """Let the modules of quorumlog load in the order in which they are written, which is that of their exit hooks."""
    if _are_all_lazy() and not isinstance(current := _sys.get_lazy_imports_filter(), _OwnImportsAtOnce):
        _sys.set_lazy_imports_filter(_OwnImportsAtOnce(current))


def finish_imports() -> None:
    """Do the imports that the client's libraries have deferred. Call it before a hook or a handler can need them."""
    global _modules_finished  # noqa: PLW0603
    if not _are_all_lazy() or len(sys.modules) == _modules_finished:
        return
    finished: set[str] = set()
    while names := [name for name in list(sys.modules) if name not in finished and _is_needed(name)]:
        finished.update(names)
        for name in names:
            _finish_module(sys.modules.get(name))
    _modules_finished = len(sys.modules)


def _is_needed(module_name: str) -> bool:
    return module_name.partition(".")[0] in _PACKAGES or module_name.startswith("google.protobuf")


def _finish_module(module: object) -> None:
    for name, value in list(getattr(module, "__dict__", {}).items()):
        if type(value) is vars(types)["LazyImportType"]:
            try:
                getattr(module, name)
            except Exception:  # noqa: BLE001 - it fails again for whoever uses the name
                continue
