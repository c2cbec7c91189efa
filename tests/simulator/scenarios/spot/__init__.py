"""Jobs on machines that are taken away and replaced."""
