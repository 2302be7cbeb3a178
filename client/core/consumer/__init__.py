"""Consumer logic: fetching, positions and group membership."""
