"""Start and stop of an island: lease, walltime, drain and watchdog."""
