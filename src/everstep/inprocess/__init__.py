"""`everstep.restartable` ends a training function and calls it again within its process."""
