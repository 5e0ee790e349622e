import asyncio
import os


async def client(server, size):
    message = os.urandom(size)
    idle = asyncio.Queue()
    for _ in range(16):
        address = server.host, server.port
        idle.put_nowait(await asyncio.open_connection(*address, ssl=server.ssl))

    async def call(_number):
        reader, writer = connection = await idle.get()
        try:
            writer.write(message)
            await reader.readexactly(size)
        finally:
            idle.put_nowait(connection)

    return call
