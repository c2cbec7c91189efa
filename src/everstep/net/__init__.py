"""What all private connections need: a proof of the job token, and care for forked children."""
