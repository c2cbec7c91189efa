"""How a job's agents elect one of them to run the lighthouse, and replicate its journal."""
