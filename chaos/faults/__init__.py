"""The faults, one file per family. Each records its parameters, and evidence that it took effect."""
