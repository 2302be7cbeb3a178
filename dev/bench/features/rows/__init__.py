"""All rows, by name."""

from dev.bench.features.rows import (
    amqp,
    applications,
    command_line,
    data,
    kafka,
    library,
    mqtt,
    queues,
    schemas,
    stubs,
    tls,
)

GROUPS = [
    one.ROWS for one in (library, queues, command_line, stubs, kafka, amqp, mqtt, applications, data, schemas, tls)
]
"""The rows that share a cluster."""
ROWS = {one.name: one for group in GROUPS for one in group}
