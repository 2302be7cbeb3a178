"""`quorumlog archive`, with one module for each subcommand. The work is done in `quorumlog.archive`."""
