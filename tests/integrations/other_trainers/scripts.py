"""The scripts around the manual's recipes. Each gets a recipe in place of RECIPE."""

HEAD = """
import os, sys, torch, torch.distributed as dist, everstep as es
from tests.memory.advice.training import RANK, RANKS, arrange_disturbance

os.chdir(os.path.dirname(__file__))
arrange_disturbance()
"""

TAIL = """
weights = [getattr(it, "to_local", lambda: it)().detach().cpu() for it in model.parameters()]
torch.save(weights, f"weights-{RANK}.pt")
dist.barrier()
dist.destroy_process_group()
"""

MEGATRON = """
from megatron.core import parallel_state, tensor_parallel
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
from megatron.core.distributed import finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module

STEPS, MICROBATCHES, MICROBATCH_SIZE, LENGTH = 14, 2, 2, 8
is_parallel, overlaps = "tensor" in sys.argv, "overlapping" in sys.argv
is_distributed = not is_parallel
torch.cuda.set_device(RANK)
dist.init_process_group("nccl")
parallel_state.initialize_model_parallel(tensor_model_parallel_size=RANKS if is_parallel else 1)
torch.manual_seed(0)
tensor_parallel.model_parallel_cuda_manual_seed(0)
precision = {"bf16": True, "params_dtype": torch.bfloat16} if is_distributed else {}
config = TransformerConfig(
    num_layers=1,
    hidden_size=16,
    num_attention_heads=2,
    tensor_model_parallel_size=RANKS if is_parallel else 1,
    finalize_model_grads_func=finalize_model_grads,
    **precision,
)
model = GPTModel(config, get_gpt_layer_local_spec(), vocab_size=32, max_sequence_length=LENGTH).cuda()
model = Float16Module(config, model) if precision else model
wrapping = DistributedDataParallelConfig(
    use_distributed_optimizer=is_distributed, overlap_grad_reduce=overlaps, overlap_param_gather=overlaps
)
model = DistributedDataParallel(config, wrapping, model)
settings = OptimizerConfig(lr=0.01, min_lr=0.0, use_distributed_optimizer=is_distributed, **precision)
optimizer = get_megatron_optimizer(settings, [model])
scheduler = OptimizerParamScheduler(optimizer, 0.0, 0.01, 0.0, 2, STEPS, "cosine", 0.1, 0.1, STEPS, "constant")
seed = torch.Generator().manual_seed(parallel_state.get_data_parallel_rank())
loader = torch.utils.data.DataLoader(torch.randint(32, (20, LENGTH + 1), generator=seed), MICROBATCH_SIZE)

def draw():
    # An emulated GPU draws from the CPU's generator, so this stands in for a dropout's kernel.
    with tensor_parallel.get_cuda_rng_tracker().fork():
        generator = torch.cuda.default_generators[RANK]
        generator.set_offset(generator.get_offset() + 4)
        return 1 + generator.get_offset() / 100

def forward_step(batches, model):
    tokens = next(batches).cuda()
    positions = torch.arange(LENGTH, device="cuda").expand(MICROBATCH_SIZE, -1)
    mask = torch.ones(1, 1, LENGTH, LENGTH, device="cuda").triu(1).bool()
    losses = model(tokens[:, :-1], positions, mask, labels=tokens[:, 1:])
    return losses, lambda it: (it.float().mean() * draw(), {})

RECIPE
"""

OLMO_CORE = """
import numpy
from olmo_core.data import NumpyDataLoaderConfig, NumpyFSLDatasetConfig, TokenizerConfig
from olmo_core.distributed.parallel import DataParallelType
from olmo_core.nn.transformer import TransformerConfig
from olmo_core.optim import AdamWConfig, CosWithWarmup
from olmo_core.train import Duration, TrainerConfig, prepare_training_environment
from olmo_core.train.callbacks import Callback
from olmo_core.train.train_module import TransformerDataParallelConfig, TransformerTrainModuleConfig
from olmo_core.utils import seed_all

os.environ["OLMO_SHARED_FS"] = "1"
prepare_training_environment(backend="gloo")
seed_all(0)
if RANK == 0 and not os.path.exists("tokens.npy"):
    numpy.random.default_rng(0).integers(2, 64, 16 * 24, dtype="uint16").tofile("tokens.npy")
dist.barrier()
tokenizer = TokenizerConfig(vocab_size=64, eos_token_id=0, pad_token_id=1)
dataset = NumpyFSLDatasetConfig(paths=["tokens.npy"], sequence_length=16, tokenizer=tokenizer, work_dir="work")
model = TransformerConfig.llama_like(d_model=16, vocab_size=64, n_layers=1, n_heads=2).build(init_device="meta")
module = TransformerTrainModuleConfig(
    rank_microbatch_size=16,
    max_sequence_length=16,
    optim=AdamWConfig(lr=0.01),
    dp_config=TransformerDataParallelConfig(name=DataParallelType.fsdp),
    scheduler=CosWithWarmup(warmup=2),
    max_grad_norm=1.0,
).build(model)
loader = NumpyDataLoaderConfig(global_batch_size=64, seed=0, num_workers=0).build(
    dataset.build(), dp_process_group=module.dp_process_group
)
trainer = TrainerConfig(save_folder="own", save_overwrite=True, max_duration=Duration.steps(14)).build(module, loader)

RECIPE
"""
