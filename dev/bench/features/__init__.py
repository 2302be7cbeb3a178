"""What every feature costs through every interface, on default settings: `python -m dev.bench.features`.

docs/contributors/benchmarks.md describes the method. `row` says what a row is, and the modules of `rows` list them.
A row works with `messages` on a `site`, whose `meter` counts CPU time. `targets` has the figures with a limit.
"""
