"""The handlers of the inference, control and status routes, and the streaming of their
responses."""
