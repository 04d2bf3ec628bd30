"""The ingress: takes a client's request from its prompt to its streamed output.

`ingress.py` validates and tokenizes a request, and `recovery.py` submits it to a pipeline, again
if that fails. The other modules find and load its model, route it, and detokenize its output.
"""
