"""The network: frames, authenticated streams and RPC, on real sockets or in the simulator."""
