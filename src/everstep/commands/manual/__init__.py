"""The manual, for `everstep help`. A wheel has the README and the folder docs/ in this package."""
