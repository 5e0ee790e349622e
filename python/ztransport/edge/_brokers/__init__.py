"""An edge in front of brokers."""
