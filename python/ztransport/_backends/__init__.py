"""Event-loop backends: what a node needs from Trio or asyncio."""
