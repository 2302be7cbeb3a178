"""`quorumlog setup`, for the operator's machine. `host/` has the program that installs its bundles."""
