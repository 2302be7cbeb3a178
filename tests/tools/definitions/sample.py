"""A definitions file in the form of RabbitMQ 4. A user's password is its name and `-pässword`."""

import hashlib
from base64 import b64encode


def user(name, *tags, algorithm="sha256", password=None):
    digest = hashlib.new(algorithm, b"salt" + (f"{name}-pässword" if password is None else password).encode()).digest()
    hashed = {
        "password_hash": b64encode(b"salt" + digest).decode(),
        "hashing_algorithm": f"rabbit_password_hashing_{algorithm}",
    }
    return {"name": name, "tags": list(tags), **hashed}


def permission(name, vhost, pattern):
    return {"user": name, "vhost": vhost, "configure": pattern, "write": pattern, "read": pattern}


def sample():
    shop = {"vhost": "shop"}
    metadata = {"default_queue_type": "quorum", "description": "the web shop", "tags": ["eu"]}
    return {
        "users": [
            user("ann", "management"),
            user("bob", algorithm="sha512"),
            user("guest", "administrator", password="guest"),
        ],
        "vhosts": [{"name": "/"}, {"name": "shop", "metadata": metadata}],
        "permissions": [
            permission("ann", "shop", "^orders"),
            permission("bob", "/", ".*"),
            permission("guest", "/", ".*"),
        ],
        "policies": [{**shop, "name": "cap", "pattern": r"^(?!amq\.).*", "definition": {"max-length": 9}}],
        "queues": [
            {**shop, "name": "orders.ü", "durable": True, "arguments": {"x-queue-type": "quorum"}},
            {**shop, "name": "log", "durable": True, "arguments": {"x-queue-type": "stream"}},
        ],
        "exchanges": [{**shop, "name": "orders", "type": "topic", "durable": True, "arguments": {}}],
        "bindings": [
            {**shop, "source": "orders", "destination": name, "destination_type": "queue", "routing_key": "#"}
            for name in ("orders.ü", "log")
        ],
    }
