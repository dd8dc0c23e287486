"""How much sooner several sites reach a loss than the fastest one alone."""
