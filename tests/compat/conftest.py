import pytest

pytest.register_assert_rewrite("tests.compat.sample_data")
