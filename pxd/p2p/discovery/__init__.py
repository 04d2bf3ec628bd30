"""Finds nodes on the local network, and stays connected with all members on the best path."""
