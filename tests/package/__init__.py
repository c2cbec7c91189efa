"""What holds for all of the package: its import, its log and its errors."""
