"""A team's own TorchTitan 0.5 project, which teaches a small model to add. It has each usual kind of extension.

Nothing in this package knows about DiLoCo, except the last function of `config_registry`.
"""
