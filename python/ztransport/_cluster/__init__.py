"""Membership, native and Zeebe's."""
