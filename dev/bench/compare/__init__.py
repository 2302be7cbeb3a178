"""`make compare`: quorumlog beside Kafka, RabbitMQ and NATS. docs/contributors/benchmarks.md describes the method.

`plan` lists systems and workloads, and `rounds` decides whose turn it is. A `runner` looks after one of the `clusters`,
and runs each `job` in a process of one of the `drivers`. `results` are saved as JSON, from which `tables`, `summary`,
`chart` and `publish` work.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FOLDER = ROOT / ".tools/compare"
"""The default place of peers, data and results. Git ignores it, and unlike /tmp it is rarely in memory."""
