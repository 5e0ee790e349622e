"""What `broker`, `topics`, `gateway` and `pubsub` share: wire formats, layouts and refusals."""
