"""Dials and accepts connections, and admits only peers that prove the cluster key."""
