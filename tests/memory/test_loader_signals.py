"""A loader's workers survive a stop, and neither they nor their programs outlive their use."""

import pytest

SCRIPT = """
    import multiprocessing, subprocess
    from torch.utils.data import DataLoader

    def ended_by(number):
        decoder = subprocess.Popen(["sleep", "20"])
        decoder.send_signal(number)
        return -decoder.wait()

    def fork_ended_by(number):
        reading, writing = os.pipe()
        if not (pid := os.fork()):
            os.write(writing, b".")
            time.sleep(20)
            os._exit(0)
        os.read(reading, 1)
        os.kill(pid, number)
        return os.WTERMSIG(os.waitpid(pid, 0)[1])

    def decode(_):
        # The worker itself must survive these.
        os.kill(os.getpid(), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGUSR1)
        numbers = (signal.SIGTERM, signal.SIGUSR1)
        return [end(it) for end in (ended_by, fork_ended_by) for it in numbers]

    if __name__ == "__main__":
        t = Tiny(directory="kept")
        options = dict(num_workers=1, multiprocessing_context=sys.argv[1])
        clips = DataLoader(range(1), collate_fn=decode, **options)
        for epoch in t.memory.epochs(1):
            for _, batch in t.memory.enumerate(clips):
                say("ended", batch)
                t.train()
            say("ended", *clips)
            idle = iter(DataLoader(range(9), num_workers=1))
            next(idle)
        for worker in multiprocessing.active_children():
            worker.terminate()
            worker.join()
"""


@pytest.mark.parametrize(
    "start_method",
    ["fork", *(pytest.param(it, marks=pytest.mark.soak) for it in ("spawn", "forkserver"))],
)
def test_the_programs_of_a_dataset_get_the_signals_that_its_worker_survives(job, start_method):
    run = job(SCRIPT, start_method, options="--no-standby").wait()

    assert run.said("ended") == ["[15, 10, 15, 10]"] * 2


@pytest.mark.extra
def test_the_workers_of_a_stateful_loader_are_shielded_too(job):
    pytest.importorskip("torchdata")
    loader = "torchdata.stateful_dataloader import StatefulDataLoader as DataLoader"
    run = job(SCRIPT.replace("torch.utils.data import DataLoader", loader), "fork").wait()

    assert run.said("ended") == ["[15, 10, 15, 10]"] * 2


@pytest.mark.soak
def test_a_rank_can_end_a_stuck_worker_while_it_trains_and_when_it_exits(job):
    source = """
        import ctypes, multiprocessing
        from torch.utils.data import DataLoader

        def hang(_):
            Path("stuck").touch()
            mutex = ctypes.create_string_buffer(64)
            for _ in range(2):
                ctypes.CDLL(None).pthread_mutex_lock(mutex)

        def stuck_batches():
            batches = iter(DataLoader(range(1), num_workers=1, collate_fn=hang))
            until(Path("stuck").exists)
            Path("stuck").unlink()
            return batches

        if __name__ == "__main__":
            t = Tiny(directory="kept")
            loop = t.memory.steps(3)
            for step in loop:
                t.train()
                stuck_batches()
                until(lambda: not multiprocessing.active_children())
                batches = stuck_batches()
                break
    """
    job(source, options="--no-standby").wait()
