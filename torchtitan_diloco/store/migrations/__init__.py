"""Pure functions from what earlier releases stored to today's form. No other code knows those formats.

A reader calls its migration once, and never rewrites a checkpoint.
"""
