"""What requests and the status learn of a planned model: its progress, context and images."""
