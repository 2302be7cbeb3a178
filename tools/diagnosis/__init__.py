"""Samples a cluster and finds its problems, for `doctor`, `top` and the web console."""
