"""What the lighthouse knows of a job, and the small changes to that.

Begin with lighthouse_state.py. Its JobState has three parts that own their fields: quorums.py,
suspicions.py and holders.py. roster.py has the processes that have said Hello.
"""
