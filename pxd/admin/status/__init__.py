"""Builds what a node reports about the cluster: its status, events, link measurements and model
recommendations."""
