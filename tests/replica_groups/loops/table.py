"""The manual's table of proven loops. `python docs/generate.py` writes it into reference/loops.md.

Each row names the loops that prove it. test_loops.py checks that they are there.
"""

from typing import NamedTuple


class Row(NamedTuple):
    loop_has: str
    to_do: str
    # The names of the loops, with spaces between them.
    loops: str


NOTHING = "Nothing."
ROWS = (
    Row(
        "`zero_grad()` at any place, a closure, training in `eval()` mode, skipped batches",
        NOTHING,
        "the_loop_of_most_tutorials gradients_are_zeroed_after_the_step the_step_takes_a_closure "
        "gradients_are_zeroed_between_forward_and_backward training_in_eval_mode "
        "gradients_are_zeroed_before_the_iteration_ends a_bad_batch_is_caught "
        "large_gradients_are_no_step",
    ),
    Row(
        "EMA, SWA, a momentum encoder (MoCo), the best weights so far",
        'Call `manager.register("ema", ema)`. Otherwise Everstep '
        "[finds the average](#ema-and-other-state-of-your-own), and a rejoin pauses the job.",
        "an_average_of_the_weights swa moco back_to_the_best_weights",
    ),
    Row(
        "`torch.compile` of the model or of `optimizer.step`",
        'Nothing. Most tests use `backend="eager"`, one uses Inductor. While a rejoining group '
        "compiles, the others continue. On GPUs, [compile layer by layer](nccl.md).",
        "a_compiled_model_and_a_compiled_step a_compiled_model_with_statistics",
    ),
    Row(
        "`autocast`; bfloat16, mixed or complex parameters; `channels_last`; a default device",
        NOTHING,
        "autocast parameters_in_bfloat16 parameters_of_three_dtypes complex_parameters "
        "channels_last_with_a_fused_optimizer everything_is_made_on_a_default_device",
    ),
    Row(
        "float32 copies of bfloat16 weights",
        "Nothing. Wrap the model, and the optimizer of the copies. They are part of its state.",
        "float32_copies_of_bfloat16_weights",
    ),
    Row(
        "`GradScaler`",
        "[Register the scaler](#gradscaler).",
        "a_grad_scaler_with_an_overflow a_grad_scaler_with_an_overflow_and_a_fused_optimizer",
    ),
    Row(
        "gradient clipping, gradient penalties, `torch.func`",
        "Nothing. Change gradients between `backward()` and `step()`, as usual.",
        "clipping gradients_that_the_script_replaces a_gradient_penalty gradients_by_torch_func",
    ),
    Row(
        "accumulation, with or without `no_sync()`; nanoGPT",
        "Nothing. Without `no_sync()` [each pass is averaged](#accumulation).",
        "accumulation_without_no_sync accumulation_with_no_sync nano_gpt "
        "accumulation_of_another_count_in_each_process the_last_batch_of_an_epoch_counts_in_the_next",
    ),
    Row(
        "BatchNorm, expert load counters, a recurrent state, a running normalizer",
        "Nothing. [Buffers](#buffers) are shared when torch's DDP shares them.",
        "batch_norm_with_several_passes experts_whose_loads_are_used_after_the_step "
        "a_recurrent_state_for_each_process a_recurrent_state_that_only_begins_alike "
        "nothing_is_shared_at_the_start the_first_process_sets_a_buffer_between_steps "
        "two_forward_passes_that_move_a_buffer accumulation_that_moves_a_buffer "
        "a_rollout_that_moves_a_buffer statistics_are_frozen_for_the_last_steps a_buffer_that_grows "
        "buffers_of_many_dtypes_and_one_that_no_checkpoint_has",
    ),
    Row(
        "validation on every rank, or on rank 0",
        "Nothing, but [`manager.evaluate()`](#validation) is faster.",
        "evaluation_after_each_step the_first_process_validates_the_inner_module_alone "
        "each_process_validates_and_lowers_the_learning_rate_by_its_own_loss",
    ),
    Row(
        "any of torch's learning-rate schedulers",
        "Nothing; see [schedulers](#learning-rate-schedulers).",
        "StepLR MultiStepLR ConstantLR LinearLR ExponentialLR PolynomialLR CosineAnnealingLR "
        "CosineAnnealingWarmRestarts CyclicLR OneCycleLR LambdaLR MultiplicativeLR SWALR "
        "ReduceLROnPlateau SequentialLR ChainedScheduler",
    ),
    Row(
        "fused, foreach or capturable optimizers; optimizer hooks",
        NOTHING,
        "a_foreach_optimizer a_capturable_optimizer_with_a_tensor_as_learning_rate optimizer_hooks",
    ),
    Row(
        "several optimizers: GANs, soft actor-critic, a loss with parameters",
        "[Wrap each model and optimizer](#several-optimizers).",
        "a_gan dcgan wgan_gp a_critic_that_makes_three_steps_and_clips_its_weights soft_actor_critic "
        "two_optimizers_after_one_backward_pass an_optimizer_that_steps_every_third_time "
        "a_loss_with_weights_of_its_own",
    ),
    Row(
        "SAM, Lookahead",
        "Pass an `es.Optimizer` as the base optimizer.",
        "sharpness_aware_minimisation an_optimizer_around_an_optimizer lookahead",
    ),
    Row(
        "Reptile, first-order MAML",
        "Wrap only the outer optimizer. For local inner steps use `model.no_sync()`: "
        "unlike DDP, Everstep also averages a pass through the inner module, and warns of such a step.",
        "reptile first_order_maml",
    ),
    Row(
        "custom local SGD",
        "Register the model, average over `manager.process_group`, and end each round with "
        "`manager.should_commit()`. [`es.LocalSGD`](../guides/diloco.md) does that for you.",
        "local_sgd_by_hand",
    ),
    Row(
        "activation checkpointing, with or without `use_reentrant`",
        "Nothing. If a loop starts midway to use reentrant checkpoints that share layers, the first "
        "such step may abort.",
        "checkpoints reentrant_checkpoints a_layer_in_several_checkpoints "
        "a_layer_in_several_reentrant_checkpoints",
    ),
    Row(
        "LoRA, frozen layers, pruning, tied weights, weight and spectral norm",
        "Nothing. Freeze or unfreeze layers at the same step in every group.",
        "lora frozen_layers layers_unfrozen_later layers_thawed_one_by_one pruning tied_weights "
        "weight_and_spectral_norm",
    ),
    Row(
        "unused parameters",
        "Nothing. A parameter that no group used keeps `.grad = None`. If only some groups used it, "
        "the others contribute zeros.",
        "unused_parameters",
    ),
    Row(
        "sparse embeddings",
        "Nothing. Sparse gradients are sent as dense ones, and come back sparse.",
        "sparse_embeddings sparse_embeddings_with_sparse_adam",
    ),
    Row(
        "lazy layers, quantization-aware training",
        "Run one batch through the module before you wrap it, so that its buffers have their shapes.",
        "lazily_made_layers quantisation_aware_training",
    ),
    Row(
        "layers or optimizers that are added or reset later",
        "[Base the change on the job's step](#change-the-model-while-the-job-runs).",
        "layers_added_later a_parameter_group_added_later an_optimizer_built_anew "
        "a_layer_begins_anew",
    ),
    Row(
        "custom collectives: CLIP, token counts, averaged metrics, early stopping",
        "Pass them [`group=manager.process_group`](#reductions-of-your-own).",
        "clip_with_the_features_of_all a_loss_over_everybodys_tokens means_for_the_log "
        "objects_for_the_log the_first_process_stops_all the_first_process_gathers_and_deals_out "
        "samples_are_exchanged_between_all_processes",
    ),
    Row(
        "PPO, truncated backpropagation through time, distillation, siamese nets",
        "Nothing. A rejoining group's first rollout [gets the job's weights](#passes-before-the-first-step).",
        "ppo truncated_backpropagation_through_time distillation a_siamese_net",
    ),
    Row(
        "`copy.deepcopy` or `torch.save` of the wrappers, torch's checkpoint functions",
        "Nothing. The copies are a plain module and a plain optimizer.",
        "a_copied_optimizer copies_and_files_of_the_wrapped_model torchs_checkpoint_functions",
    ),
    Row("torch's DDP within the wrapped module", NOTHING, "torchs_ddp_inside"),
)
