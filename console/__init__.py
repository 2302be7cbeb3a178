"""The web console and its JSON API.

It runs in a child process of the node (`node/console/`), as a gRPC client with the password of whoever is logged in.
So it reaches the whole cluster, each node applies that user's permissions and quotas, and no page or search takes time
from the node's event loop.

`routes` names the handlers, and serves their results as JSON, as CSV, and through `templates/` as pages. Pages change
things only by calling the JSON API. A handler only parses and presents: the actions are in `tools/operations/`.
"""
