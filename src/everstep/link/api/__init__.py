"""Requests to a lighthouse, streams of its events, and notifications, all over HTTP.

Begin with http_requests.py.
"""
