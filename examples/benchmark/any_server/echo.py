import asyncio
import contextlib
import ssl
import sys


async def echo(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def serve(host, port, cert=None, key=None):
    tls = None
    if cert:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(cert, key)
    server = await asyncio.start_server(echo, host, int(port), ssl=tls)
    await server.serve_forever()


asyncio.run(serve(*sys.argv[1:]))
