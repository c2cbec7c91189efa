"""How nodes meet, which numbers their groups get, and how their job ends."""
