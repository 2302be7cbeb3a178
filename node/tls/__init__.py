"""Certificates: what makes one a node's, whether a node can work with its own, and how they are made."""
