"""Who still needs a partition's records. Every path that deletes asks the `Floor` here."""
