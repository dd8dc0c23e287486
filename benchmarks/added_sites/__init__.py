"""What added sites are worth: their share of data parallel's gain in held-out loss."""
