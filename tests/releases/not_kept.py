"""Lines of the records that do not hold as they are written, by how they begin, with the reason."""

BOTH_WAYS = "0.1.0 and 0.2.0 differ, and both calls work: see test_adapters.py"
BETWEEN_OUR_CLASSES = "Everstep's own classes called it on each other, and no page named it"
HANDED_OUT = "a transport is handed such objects; no page told it to make or call this"

NOT_KEPT = {
    "call everstep:Manager.decide(self, before_step": BOTH_WAYS,
    "call everstep.link.node:NodeClient.close(self, scope": BOTH_WAYS,
    "call everstep:Manager.add_reducer(self, reducer)": BETWEEN_OUR_CLASSES,
    "call everstep:DistributedDataParallel.flush(": BETWEEN_OUR_CLASSES,
    "call everstep:DistributedDataParallel.objection(": BETWEEN_OUR_CLASSES,
    "call everstep:DistributedDataParallel.settle(": BETWEEN_OUR_CLASSES,
    "call everstep:DistributedDataParallel.step_decided(": BETWEEN_OUR_CLASSES,
    "call everstep.link.node:NodeClient.exclude(": BETWEEN_OUR_CLASSES,
    "call everstep.link.node:NodeClient.report_rank(": BETWEEN_OUR_CLASSES,
    "call everstep.link.node:NodeClient.saw(": BETWEEN_OUR_CLASSES,
    "name everstep.link.node:NodeClient.on_largest": BETWEEN_OUR_CLASSES,
    "call everstep.recovery:Arrival(expected, landing": HANDED_OUT,
    "call everstep.recovery:Snapshot(layout": HANDED_OUT,
    "call everstep.recovery:Snapshot.hashed_blocks(": HANDED_OUT,
    "call everstep.recovery:Snapshot.lend(state, chunk_bytes=4194304, staging": HANDED_OUT,
    "call everstep.recovery:Snapshot.parts(": HANDED_OUT,
    "call everstep.recovery:Snapshot.take(": HANDED_OUT,
    "name everstep.recovery:Snapshot.addresses": HANDED_OUT,
    "name everstep.recovery:Snapshot.is_in_host_memory": HANDED_OUT,
    "call everstep:DistributedDataParallel.register_comm_hook(self, *_": (
        "it refused every call, and now takes the two arguments of torch's method"
    ),
    "variable TORCH_NCCL_USE_TENSOR_REGISTER_ALLOCATOR_HOOK": (
        "it is torch's, and kept live state off NCCL, which carries none since 0.2.0"
    ),
}
