"""A plugin of Celery's command line, which loads the result backend before a worker chooses its steps.

The backend brings the safe settings. A worker with `--quiet` would load it only when a task ends, and the main process
of the prefork pool perhaps never. Apps with another backend are left alone.
"""

from typing import Any

import click

from celery import signals
from quorumlog.celery.settings import SETTING_NAMES


def _load_backend(instance: Any, **_: object) -> object:
    """Receives the signal `celeryd_init`."""
    app = instance.app
    return app.backend if str(app.backend_cls or app.conf.result_backend).startswith("quorumlog") else None


signals.celeryd_init.connect(_load_backend)


@click.command()
@click.pass_obj
def quorumlog(context: Any) -> None:
    """Show the settings that decide whether a task can be lost."""
    _load_backend(context)
    for name in SETTING_NAMES:
        click.echo(f"{name} = {context.app.conf[name]!r}")
