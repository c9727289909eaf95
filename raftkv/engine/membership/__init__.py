"""Manages the cluster's members: founds a cluster, admits and removes nodes, decides which may connect."""
