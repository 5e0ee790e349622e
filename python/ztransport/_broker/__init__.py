"""The private parts of the broker, the gateway and their client."""
