"""What `scripts/bench` measures: pxd against its baselines on this machine."""
