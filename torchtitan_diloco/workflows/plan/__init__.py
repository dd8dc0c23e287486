"""Predict the time, traffic, memory and disk of a run before it starts."""
