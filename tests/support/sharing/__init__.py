"""Runs replicas that share a topic as processes, behind two gateways and over mutual TLS."""
