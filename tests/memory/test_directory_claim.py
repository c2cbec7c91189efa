"""A second job must not take the directory of one that is running."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from everstep.storage.directory_claim import EXPIRES_S, RENEW_S, wait_until_free


def renewal(count):
    return json.dumps({"count": count, "holder": "the first job", "is_leaving": False})


@pytest.mark.soak
def test_a_stall_of_the_storage_does_not_expire_a_claim(tmp_path):
    claim = tmp_path / ".claim-a-0"
    # Reading a named pipe blocks, as reading from stalled storage does.
    os.mkfifo(claim)
    with ThreadPoolExecutor(1) as pool:
        second_job = pool.submit(wait_until_free, tmp_path, "b", print)
        with claim.open("w") as stalled:
            time.sleep(EXPIRES_S + 1)
            claim.unlink()
            claim.write_text(renewal(1))
            stalled.write(renewal(1))
        time.sleep(RENEW_S)
        claim.write_text(renewal(2))
        assert second_job.result() == "the first job"
