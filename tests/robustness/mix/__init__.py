"""Clients that send every allowed command in every size to nodes with little memory and small disks."""
