"""The parts of `quorumlog work`. Other commands that run a handler use `options` and `run`."""
