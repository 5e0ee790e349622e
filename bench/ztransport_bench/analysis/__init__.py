"""Records and the statistics computed from them."""
