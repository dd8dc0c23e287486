"""The HTTP clients and servers on which the hub's protocol and the islands' control plane run."""
