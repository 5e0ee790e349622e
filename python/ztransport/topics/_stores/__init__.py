"""The two stores of a broker, in memory and on disk, and the protocol that both implement."""
