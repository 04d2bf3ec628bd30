"""The services of a node's daemon: requests, pipelines and models.

The modules at this level hold what the services share, and the node's background loops.
"""
