"""The read-only mapping that the blocking and the asyncio table share."""

from abc import abstractmethod
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import override


class TableView[K = bytes, V = bytes](Mapping[K, V]):
    """A table's rows as a mapping. Iteration uses a copy, because the rows change in the background."""

    _raw_keys: bool

    @abstractmethod
    def _current(self) -> dict[K, V]:
        """The live rows. Raises if they are no longer updated."""

    @override
    def __getitem__(self, key: K | str) -> V:
        try:
            return self._current()[key.encode() if self._raw_keys and isinstance(key, str) else key]  # type: ignore[index] # K is bytes or str
        except KeyError:
            raise KeyError(key) from None

    @override
    def __len__(self) -> int:
        return len(self._current())

    @override
    def __iter__(self) -> Iterator[K]:
        return iter(self.copy())

    def copy(self) -> dict[K, V]:
        """Return the rows as a plain dict. Unlike `dict(table)`, this is safe while keys are being deleted."""
        return self._current().copy()

    @override
    def items(self) -> ItemsView[K, V]:
        """Return the keys and values as they are now."""
        return self.copy().items()

    @override
    def values(self) -> ValuesView[V]:
        """Return the values as they are now."""
        return self.copy().values()
