"""Edits that lose nobody's change. A request's `expected` has the values that its sender has seen."""

import json
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import StaleEdit
from quorumlog.errors import InvalidRequest

SHOWN_CHARACTERS_MAX = 200


@dataclass(frozen=True, slots=True)
class Edit[State]:
    """A change of some fields of one thing. Changes of its other fields are no conflict."""

    arguments: Arguments
    subject: str
    """What is edited, for people."""
    fields: Collection[str]
    read: Callable[[], Awaitable[State]]
    values_of: Callable[[State], Json]
    """The fields of a state, as the API returns them."""

    async def current(self) -> State:
        """Read the state. Raises StaleEdit if one of the fields is not as expected."""
        return self._checked(await self.read())

    def confirmed(self, state: State) -> Json:
        """Return the arguments that tie a request to the state that its dry run has shown."""
        values = self.values_of(state)
        return {"expected": {name: values.get(name) for name in self.fields}}

    async def apply[Result](self, write: Callable[[State], Awaitable[Result]]) -> Result:
        """Call `write(state)`, which must ask the node to refuse unless that is still the state."""
        state = await self.current()
        while True:
            try:
                return await write(state)
            except InvalidRequest:
                if (later := await self.read()) == state:
                    raise
            state = self._checked(later)

    def _checked(self, state: State) -> State:
        expected = self.arguments.mapping("expected")
        values = self.values_of(state)
        names = [name for name in self.fields if name in expected]
        if current := {name: values.get(name) for name in names if _differ(values.get(name), expected[name])}:
            details = "; ".join(f"{name} is {_shown(current[name])}, not {_shown(expected[name])}" for name in current)
            raise StaleEdit(f"{self.subject} was changed meanwhile: {details}", current)
        return state


def _differ(value: object, seen: object) -> bool:
    """A browser holds every number as a float, and a tuple as a list."""
    return bool(json.loads(json.dumps(value), parse_int=float) != json.loads(json.dumps(seen), parse_int=float))


def _shown(value: object) -> str:
    return "unset" if value is None else json.dumps(value, ensure_ascii=False)[:SHOWN_CHARACTERS_MAX]
