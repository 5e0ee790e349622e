"""The benchmark's self-test: experiments whose correct result is known in advance."""
