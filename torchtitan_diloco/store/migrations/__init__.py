"""Functions from what earlier releases stored to today's form.

A reader calls its migration once, and never rewrites a checkpoint. A field that an older file merely lacks needs no
migration: its reader gives it a default, and says which releases need that.
"""
