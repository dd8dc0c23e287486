"""Commands that also run where the package is not installed, such as on a login node before the environment exists.

Each module is a program of its own: it imports only the standard library, and runs on Python 3.6, the system's Python at many
sites. ``run(argv)`` returns the exit code, and raises the module's ``UsageError`` for wrong usage.
"""
