"""Files, threads, processes and sockets. Nothing here knows about training."""
