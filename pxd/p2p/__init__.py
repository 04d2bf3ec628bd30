"""Connects the nodes of a cluster. Other packages use it through `network.Network`.

libp2p_network   implements it over libp2p; tests elsewhere use tests/support/memory_network.py
gossip           keeps membership and leadership up to date over it
rpc_calls        sends typed calls, and messages that may get lost
address/         finds out where this node and its peers can be reached
discovery/       finds nodes on the local network, and stays connected with all members
connect/         dials, listens, and admits only nodes that prove the cluster key
nat/             reaches nodes behind routers: relays and hole punching
data_channel/    carries activations, tokens and weights in frames, over TLS where possible
transport/       holds the layers below: TCP, multistream-select, Noise, Yamux
measure/         measures bandwidth and clocks

pxd speaks libp2p's wire protocols (multistream-select, Noise, Yamux) and uses the identities and
the Noise handshake of py-libp2p 0.8.1. It does not use that library's Swarm and BasicHost; see
pxd/DECISIONS.md.
"""

from pxd.patches import defer_libp2p_imports, replace_unused_libp2p_dependencies

replace_unused_libp2p_dependencies()
defer_libp2p_imports()
