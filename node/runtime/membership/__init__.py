"""Changes of the cluster's members, its leader and its chain format."""
