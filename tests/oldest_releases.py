"""Prints a requirement for the oldest release of each dependency but torch, for `make test-oldest`."""

import importlib.metadata

if __name__ == "__main__":
    for requirement in importlib.metadata.requires("everstep"):
        wanted, _, marker = requirement.partition(";")
        is_for_users = "'dev'" not in marker
        if is_for_users and not wanted.startswith("torch"):
            print(wanted.replace(">=", "=="))
