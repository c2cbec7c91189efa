"""What private connections need: authentication, frames, a server, and care for forks."""
