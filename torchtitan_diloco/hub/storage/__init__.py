"""The hub's durable state."""
