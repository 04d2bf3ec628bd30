"""Operating-system plumbing: child processes with their sockets and sandbox, and the daemon's own
log, signals, limits and restart."""
