"""The file through which a chaos run injects a fault into a trainer (`debug.inject_faults`)."""

INJECT = "inject"
"""File containing ``nan``; the trainer removes it after injecting the fault."""
