"""How the agents of a job agree which of them runs the lighthouse, and keep its journal."""
