import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2]))

from tests.integration.conftest import make_cluster, pytest_runtest_makereport

__all__ = ["make_cluster", "pytest_runtest_makereport"]
