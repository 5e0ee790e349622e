"""Peer groups: load balancing and failover over replicas."""
