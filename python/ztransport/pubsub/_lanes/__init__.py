"""Lanes: a publisher's ordered queues, one for each broker behind a gateway.

A lane is a subject, so the engine gives it a window and a queue of its own. Three rules keep its
messages in order through retries, although a window of them is in flight:

1. A gateway accepts a lane's messages only once the client has opened it on that connection. It
   closes the lane when it refuses a message, or its connection to the broker changes.
2. The client opens a lane, or moves it to another gateway, only while none of its calls is running.
3. Meanwhile, refused and new calls are held in the order in which they began.

Delivery comes first: a group's lane does not wait for its running calls on a path that has failed.
"""
