"""A ledger of messages through kills and power cuts."""
