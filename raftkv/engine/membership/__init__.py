"""Manages the members: bootstraps a cluster, admits and removes nodes, decides which may connect."""
