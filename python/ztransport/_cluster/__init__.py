"""Cluster membership, over the native gossip protocol or over Zeebe's."""
