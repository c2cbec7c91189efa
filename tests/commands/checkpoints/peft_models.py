"""Small models of transformers and diffusers, with the kinds of LoRA adapters that PEFT has."""

from functools import partial

import diffusers
import peft
import torch
import transformers

_LORA = partial(peft.LoraConfig, r=2, lora_alpha=2, target_modules=["q_proj"])
CONFIGS = {
    "dora": partial(_LORA, use_dora=True, modules_to_save=["lm_head"], bias="all"),
    "embedding": partial(_LORA, target_modules=["embed_tokens", "q_proj"]),
    "tokens": partial(_LORA, trainable_token_indices=[1, 2]),
    "unet": partial(_LORA, target_modules=["to_q"]),
}


def base(name):
    torch.manual_seed(0)
    if name == "unet":
        blocks = {"down_block_types": ["AttnDownBlock2D"], "up_block_types": ["AttnUpBlock2D"]}
        return diffusers.UNet2DConditionModel(
            **blocks,
            block_out_channels=[8],
            layers_per_block=1,
            norm_num_groups=2,
            attention_head_dim=4,
            cross_attention_dim=4,
        )
    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 64, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=2, attention_bias=True)
    return transformers.LlamaForCausalLM(config)


def adapted(name):
    model = base(name)
    if name != "unet":
        return peft.get_peft_model(model, CONFIGS[name]())
    # diffusers injects the adapter, so the keys have no prefix.
    model.add_adapter(CONFIGS[name]())
    return model


@torch.no_grad()
def output(model):
    if hasattr(model, "conv_in"):
        return model.eval()(torch.arange(16.0).view(1, 4, 2, 2), 1, torch.ones(1, 1, 4)).sample
    return model.eval()(input_ids=torch.arange(8)[None]).logits
