"""How arguments, variables and typed text become checked settings."""
