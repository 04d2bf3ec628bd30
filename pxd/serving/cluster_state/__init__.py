"""This node's copy of the cluster's state: the members' records and the current plan."""
