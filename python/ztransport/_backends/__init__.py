"""Event-loop backends: the operations that a node needs from Trio or asyncio."""
