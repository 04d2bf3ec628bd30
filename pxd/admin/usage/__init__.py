"""Counts what each API key uses, keeps that on disk, and adds it up over the cluster."""
