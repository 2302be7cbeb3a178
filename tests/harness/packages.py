"""Gives all files of a test package (a folder with `__init__.py`) to one worker, so that they can share fixtures."""

from typing import override

import pytest


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log):
    from xdist.scheduler import LoadFileScheduling  # the plain client's tests run without it

    class ByPackageOrFile(LoadFileScheduling):
        @override
        def _split_scope(self, nodeid: str) -> str:
            file = super()._split_scope(nodeid)
            folder = file.rpartition("/")[0]
            return folder if (config.rootpath / folder / "__init__.py").exists() else file

    return ByPackageOrFile(config, log) if config.getoption("dist") == "loadfile" else None
