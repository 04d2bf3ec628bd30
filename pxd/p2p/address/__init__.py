"""Where this node and its peers can be reached: multiaddrs, interfaces, and the address book."""
