"""The commands `doctor` and `wiretap`, which check the machine and which hops are encrypted."""
