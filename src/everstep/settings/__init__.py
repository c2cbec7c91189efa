"""How arguments, variables and what people type become checked settings. It imports no torch."""
