"""`quorumlog dev`: a local cluster, its ports and its bridges."""
