import ztransport.sync as zt  # the blocking API

tls = zt.TLSConfig(trust=("pki/ca.pem",))
with zt.open_node(None, cluster="demo", node_id="client", tls=tls) as node:
    print(node.connect("127.0.0.1:9000").request("greet", b"Ada"))
