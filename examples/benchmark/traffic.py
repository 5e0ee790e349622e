import json
import uuid


def make(number):
    request = {"kind": "recent", "customer": number % 101}
    if number % 4:
        request |= {"kind": "place", "id": str(uuid.uuid4()), "item": "tea"}
    return json.dumps(request).encode()
