"""Writes and looks up the keys of the topic `users`."""

KEYS = [b"key-%d" % number for number in range(40)]


async def write(client, values, **options):
    """Each record has a batch of its own, which a node merges for a reader."""
    async with client.producer() as producer:
        for key, value in values.items():
            await (await producer.send("users", value, key=key, **options))


async def looked_up(client):
    return {record.key: record.value for record in await client.lookup("users", KEYS) if record is not None}
