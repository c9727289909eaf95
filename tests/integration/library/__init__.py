"""The library on real sockets and disks."""
