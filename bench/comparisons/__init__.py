"""The maintainers' tools: comparisons with other systems, and the figures in the documentation."""
