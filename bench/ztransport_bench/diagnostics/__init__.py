"""Commands that examine the machine and the variants, and measure nothing."""
