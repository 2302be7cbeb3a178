"""The handlers that `routes` names. Each returns JSON, for the API and for a template alike."""
