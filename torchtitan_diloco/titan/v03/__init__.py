"""The parts of the adapter that only TorchTitan 0.3 needs. `v04` has their counterparts."""
