"""Which island reads which samples, as pure functions of the outer state."""
