"""Private key files in every format, and whether each must load or be refused."""
