"""Whole clusters on virtual time, with faults that a seed decides."""
