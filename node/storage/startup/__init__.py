"""Opening a data folder: verification, salvage and quarantine."""
