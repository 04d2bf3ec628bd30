"""Adapts a request to its model: sampling defaults, reasoning effort, truncation, omitted images
and texts to embed.
"""
