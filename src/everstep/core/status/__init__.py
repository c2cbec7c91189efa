"""A job's status, events and alarms, as operators see them."""
