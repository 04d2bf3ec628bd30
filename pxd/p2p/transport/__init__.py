"""The protocol layers of a libp2p connection: TCP, multistream-select, Noise and Yamux."""
