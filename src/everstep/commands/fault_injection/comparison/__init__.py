"""Fault injection for a job without replica groups: do faults change the script's result?

course.py          runs the script twice undisturbed and once with faults; start reading there
faults.py          decides which faults come, and after which steps
run.py             runs the script to its end on emulated machines, and injects the faults
observer.py        is loaded into the job's processes, and reports to the campaign (records.py)
bad_samples.py     makes a step's data fail there, or leaves it out
snapshot.py        turns objects and variables into named values; result_files.py does so for files
inert_pickle.py    reads a pickle's values without running its code
start_names.py     recognizes paths that differ at each start, such as Hydra's
differences.py     compares those values
report.py          writes the result
"""
