import pytest

pytest.register_assert_rewrite(
    "tests.compat.sample_data",
    "tests.compat.sample_messaging",
    "tests.compat.sample_mqtt",
    "tests.compat.sample_readers",
    "tests.compat.sample_replicas",
    "tests.compat.sample_schemas",
)
