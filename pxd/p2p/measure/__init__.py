"""Measures the bandwidth to a peer and the offset of its clock."""
