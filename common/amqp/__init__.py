"""What nodes and clients both know about AMQP declarations."""

from typing import Final

RABBITMQ_VERSION: Final = "4.2.0"
"""The release that quorumlog follows. Frameworks and tools choose their features by it."""
