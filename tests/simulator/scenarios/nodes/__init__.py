"""How nodes meet, and which numbers their groups get."""
