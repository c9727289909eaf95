"""Tests real nodes on disks that lose unsynced data, with the clients and checker of `transactions`."""
