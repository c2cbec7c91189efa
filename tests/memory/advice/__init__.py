"""Scripts that follow the advice of the log and the manual end as an undisturbed run does."""
