import json


def handle(message):
    order = json.loads(message.payload)
    return json.dumps({"items": len(order["items"])}).encode()
