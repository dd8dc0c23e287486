"""Keep a faulty island's work out of the global model, and help that island to recover."""
