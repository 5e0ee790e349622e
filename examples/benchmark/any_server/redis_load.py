import asyncio

import redis.asyncio as redis


async def client(server):
    options = {"host": server.host, "port": server.port, "max_connections": 16}
    if server.ssl:  # redis-py takes paths, and no context.
        options |= {"connection_class": redis.SSLConnection, "ssl_ca_certs": server.ca}
        options |= {"ssl_certfile": server.cert, "ssl_keyfile": server.key}
    async with redis.Redis.from_pool(redis.BlockingConnectionPool(**options)) as store:
        await asyncio.gather(*(store.ping() for _ in range(16)))  # Fill the pool.
        yield lambda number: store.set(f"key-{number % 1000}", "tea")
