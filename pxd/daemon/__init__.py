"""The daemon: `run_daemon` starts an executor process early, and `node` wires up all parts."""
