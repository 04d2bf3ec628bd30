"""The models on this node's disk: where they are, which chunks are present, whether they are
intact, and how much space they take.
"""
