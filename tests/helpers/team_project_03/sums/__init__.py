"""The version of examples/team_project for TorchTitan 0.3, as release 1.1.0 has it.

Nothing in this package knows about DiLoCo, except the last function of `config_registry`.
"""
