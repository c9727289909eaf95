"""Gets data out of an archive. Start with `main`; `moments` chooses a state, and `replay` builds it."""
