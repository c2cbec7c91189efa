"""Checks a run using what its processes wrote down. It imports no other part of Everstep.

So it cannot share a mistake with Everstep, and it applies the same rules to other launchers.

Begin with run_result.py. checks.py has the rules.

The *replay* trains on the batches that the job has committed again, in plain PyTorch. An
*undisturbed* run does the same training without failures, with the samples in another order.
"""
