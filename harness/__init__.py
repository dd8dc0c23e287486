"""Drivers of real runs, hubs and spools, shared by benchmarks and tests."""
