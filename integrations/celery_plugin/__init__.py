"""A plugin of Celery's command line, which loads the result backend before a worker chooses its steps.

The backend brings the safe settings. A worker with `--quiet` would load it only when a task ends, and the main process
of the prefork pool perhaps never.

Every `celery` command imports this, whatever its app's backend is. So it stands beside the package `quorumlog`, whose
import changes how gRPC forks, also for the app's other libraries.
"""

from typing import Any

import click
from celery import signals


def _load_backend(instance: Any, **_: object) -> object:
    """Receives the signal `celeryd_init`."""
    app = instance.app
    return app.backend if str(app.backend_cls or app.conf.result_backend).startswith("quorumlog") else None


signals.celeryd_init.connect(_load_backend)


@click.command()
@click.pass_obj
def quorumlog(context: Any) -> None:
    """Show the settings that decide whether a task can be lost."""
    from quorumlog.celery.settings import SETTING_NAMES

    _load_backend(context)
    for name in SETTING_NAMES:
        click.echo(f"{name} = {context.app.conf[name]!r}")
