"""Emulates the network and the disks of three availability zones on one machine."""
