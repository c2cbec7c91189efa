"""What follows a script's loop in its process. core/loop/ decides, and explains the words.

Begin with listeners.py: each feature hears of the script's steps from there.
"""
