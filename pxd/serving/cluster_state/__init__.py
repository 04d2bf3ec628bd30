"""This node's copy of the cluster's state: the members' records, the plan and recent changes."""
