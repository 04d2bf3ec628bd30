"""Carries activations, tokens and weights between nodes, over direct TLS where possible."""
