"""All private connections need these: a proof of the job token, and care for forked children."""
