"""Carries out the commands that administer a cluster: pinning and removing models, settings, keys
and bans, and draining, restarting or stopping nodes."""
