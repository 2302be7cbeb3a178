"""The records of the schema registry's topic, which anybody with write permission can produce."""

from contextlib import suppress

from quorumlog.tools.registry.errors import RegistryError
from quorumlog.tools.registry.importing import plan_import
from quorumlog.tools.registry.records import Malformed, decode, encode
from quorumlog.tools.registry.sources import stored_source
from quorumlog.tools.registry.state import RegistryState


def registry_records(data: bytes) -> None:
    """Each line is a record. None raises or changes what an id names, and the result can be imported."""
    state = RegistryState()
    for line in data.splitlines():
        before = dict(state.schemas)
        state.apply_record(line)
        assert before.items() <= state.schemas.items()
        with suppress(Malformed):
            change = decode(line)
            assert decode(encode(change)) == change
    copy = RegistryState.replayed(map(encode, plan_import(RegistryState(), state)))
    assert not copy.skipped
    assert not plan_import(copy, state)
    for subject in state.subjects(deleted=True):
        for version in state.versions(subject, deleted=True):
            assert copy.schema(version.id) == state.schema(version.id)
            with suppress(RegistryError):
                stored_source(state, version.id)
