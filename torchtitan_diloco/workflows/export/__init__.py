"""Export, evaluate and sample from a run's global model."""
