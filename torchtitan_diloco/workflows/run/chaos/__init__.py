"""Inject faults into a local run."""
