"""The data folder: identity, votes and durability marker, kept outside the database."""
