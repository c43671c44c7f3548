"""Raft machines on a virtual network and virtual disks, for the campaign and the transcripts."""
