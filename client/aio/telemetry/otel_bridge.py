"""Exports the counters of a bridge."""

from collections.abc import Mapping
from functools import partial

from opentelemetry.metrics import Meter, Observation

Series = Mapping[tuple[str, str], int]


def observe_bridge(meter: Meter, bridge: str, requests: Series, messages: Series) -> None:
    """The counters are read at each collection, in another thread."""

    def observe(series: Series, labels: tuple[str, str], _: object) -> list[Observation]:
        return [
            Observation(count, {"bridge": bridge, **dict(zip(labels, values, strict=True))})
            for values, count in dict(series).items()
        ]

    meter.create_observable_counter(
        "quorumlog.bridge.requests", [partial(observe, requests, ("operation", "status"))], "{request}", "Requests"
    )
    meter.create_observable_counter(
        "quorumlog.bridge.messages", [partial(observe, messages, ("direction", "outcome"))], "{message}", "Messages"
    )
