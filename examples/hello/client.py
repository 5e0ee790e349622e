import trio
import ztransport as zt


async def main():
    tls = zt.TLSConfig(trust=("pki/ca.pem",))
    async with zt.open_node(None, cluster="demo", node_id="client", tls=tls) as node:
        server = await node.connect("127.0.0.1:9000")
        print(await server.request("greet", b"Ada"))


trio.run(main)
