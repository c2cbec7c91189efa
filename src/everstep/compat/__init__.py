"""Names of other libraries and of earlier releases, so that programs written for them run here."""
