"""The policy of a pipeline's head: scheduling, KV cache management and speculative decoding.

The definition of sampling is here too. Nothing in this package does I/O or reads a clock.
"""
