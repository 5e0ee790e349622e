import trio
import ztransport as zt

tls = zt.TLSConfig(
    certificate_chain_path="pki/server.chain.pem", private_key_path="pki/server.key.pem"
)


async def main():
    async with zt.open_node("127.0.0.1:9000", cluster="demo", node_id="server", tls=tls) as node:
        node.handle("greet", lambda message: b"Hello, " + message.payload)
        print("listening on", node.address)
        await trio.sleep_forever()


trio.run(main)
