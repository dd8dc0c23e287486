"""Run islands as Slurm jobs: site limits, job scripts and Slurm commands."""
