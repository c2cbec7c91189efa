"""What the nodes send to each other."""

from tests.memory.tiny_jobs import joining


def test_only_what_the_receiver_does_not_hold_is_sent(job, lighthouse):
    source = """
        def written_mib():
            return int(Path("/proc/self/io").read_text().split()[3]) >> 20
        t = Tiny()
        torch.manual_seed(RANK)
        t.progress["frozen"] = torch.rand(1 << 20)
        # As under HSDP, the two nodes have the same shards.
        torch.manual_seed(int(os.environ["LOCAL_RANK"]))
        t.progress["shard"] = torch.empty(4 << 20)
        before = written_mib()
        for step in t.memory.steps(8):
            t.progress["shard"].uniform_()
            t.train()
        say("sent", written_mib() - before)
    """
    options = f"{joining(lighthouse)} --nnodes 2 --nproc-per-node 2 --max-restarts 1 --node-name"
    runs = [job(source, options=f"{options} {name}") for name in "ab"]

    # Three saves of 20 MiB each send the frozen weights once.
    assert [it for run in runs for it in run.wait().said("sent")] == ["4"]
