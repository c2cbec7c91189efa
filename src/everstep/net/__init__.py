"""Connections between a job's own processes: authentication, frames, a server, and fork safety."""
