"""Tells people how the job is going, and how it has ended.

Begin with failure_reporter.py for the log's lines about a failure, and with final_report.py for the
summary at the end.
"""
