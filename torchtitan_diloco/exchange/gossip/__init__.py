"""Point-to-point messages between islands, and the fault-tolerant averages that gossip builds from them."""
