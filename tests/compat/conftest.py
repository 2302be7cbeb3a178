import functools

import pytest

from tests.compat.release import Release

pytest.register_assert_rewrite(
    "tests.compat.sample_data",
    "tests.compat.sample_messaging",
    "tests.compat.sample_mqtt",
    "tests.compat.sample_readers",
    "tests.compat.sample_replicas",
    "tests.compat.sample_schemas",
)


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory):
    """Gives the `Release` of a version. Tests share it, because compiling one costs more than most of them."""

    @functools.cache
    def unpack(version):
        release = Release(tmp_path_factory.mktemp("release"), version)
        # This module only imports. Otherwise each node would compile all of that, while a test waits for its start.
        release.run("quorumlog.node.server")
        return release

    return unpack
