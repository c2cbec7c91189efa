"""The recipes of docs/integrations/other-trainers.md. `make test-other-trainers` runs them."""
