"""A shuffled Hugging Face stream resumes from a few buffers back. test_loaders.py has each loader."""

import itertools
import json

import pytest

from everstep.memory.loaders.stream_advice import why_incomplete
from everstep.state.stream_buffers import are_buffers_followed, follow_buffers

pytestmark = pytest.mark.extra
datasets = pytest.importorskip("datasets")


def numbers(shards):
    for shard in shards:
        yield from ({"x": 20 * shard + row} for row in range(20))


def rows(first=0):
    shards = list(range(first, first + 4))
    return datasets.IterableDataset.from_generator(numbers, gen_kwargs={"shards": shards})


def tables():
    return datasets.Dataset.from_dict({"x": range(80)}).to_iterable_dataset(4)


def in_pairs(batch):
    return {"x": [sum(batch["x"][at : at + 2]) for at in range(0, len(batch["x"]), 2)]}


def shuffled(stream, seed=1):
    return stream.shuffle(seed=seed, buffer_size=10)


STREAMS = {
    "rows": lambda: shuffled(rows()),
    "tables": lambda: shuffled(tables()).with_format("numpy"),
    "packed after": lambda: shuffled(rows()).map(in_pairs, batched=True, batch_size=6),
    "packed before": lambda: shuffled(tables().map(in_pairs, batched=True, batch_size=6)),
    "filtered": lambda: shuffled(rows().filter(lambda it: it["x"] % 3)).select_columns("x"),
    "twice": lambda: shuffled(rows()).shuffle(seed=2, buffer_size=8, max_buffer_input_shards=1),
    "mixed": lambda: shuffled(datasets.interleave_datasets([rows(), rows(4)], [0.6, 0.4], seed=0)),
    "joined": lambda: datasets.concatenate_datasets([shuffled(rows()), shuffled(rows(4))]),
    "cut": lambda: shuffled(rows()).skip(7).take(30).repeat(2),
    "of one rank": lambda: datasets.distributed.split_dataset_by_node(shuffled(rows()), 1, 3),
}


def followed(stream):
    follow_buffers(stream)
    assert are_buffers_followed(stream)
    return stream


def read(stream, count=None, state=None):
    """Return the next values, and the state after them."""
    if state is not None:
        stream.load_state_dict(json.loads(json.dumps(state)))
    values = [int(it["x"]) for it in itertools.islice(stream, count)]
    return values, stream.state_dict()


@pytest.mark.parametrize("kind", STREAMS)
def test_the_order_is_the_librarys_and_a_resume_continues_it(kind):
    import datasets.distributed  # noqa: F401

    make = STREAMS[kind]
    expected, _ = read(make())
    seen, state = [], None
    while len(seen) < len(expected):
        values, state = read(followed(make()), 7, state)
        assert values
        seen += values
    assert seen == expected


def test_the_scripts_own_checkpoints_load_with_and_without_everstep():
    make = STREAMS["rows"]
    _, plain = read(make(), 30)
    _, ours = read(followed(make()), 30)
    expected, _ = read(make(), None, plain)

    assert read(make(), None, ours)[0] == expected
    assert read(followed(make()), None, plain)[0] == expected
    # The library has advanced this state, which still has Everstep's text.
    _, later = read(make(), 20, ours)
    assert read(followed(make()), None, later)[0] == read(make(), None, later)[0]


@pytest.mark.parametrize("source", [rows, tables])
def test_an_edited_shuffle_yields_only_real_rows(source):
    _, state = read(followed(shuffled(source())), 30)
    values, _ = read(followed(source().shuffle(seed=1, buffer_size=30)), None, state)
    assert values
    assert len(set(values)) == len(values)


def test_a_resume_opens_no_file_that_is_used_up():
    opened = []

    def of_files(sizes):
        for size in sizes:
            opened.append(size)
            yield from ({"x": row} for row in range(size))

    def make():
        stream = datasets.IterableDataset.from_generator(of_files, gen_kwargs={"sizes": [5, 200]})
        return followed(shuffled(stream))

    _, state = read(make(), 150)
    opened.clear()
    read(make(), 1, state)

    assert opened == [200]


def test_a_stream_with_an_unknown_part_is_left_alone():
    stream = shuffled(rows())
    node = stream._ex_iterable.ex_iterable
    node.__class__ = type("Unknown", (type(node),), {})

    follow_buffers(stream)
    assert "lacks its shuffle buffer" in why_incomplete(stream)[0]


TRAINER = """
    import datasets, transformers
    from everstep.integrations.huggingface import checkpoint_in_memory

    def numbers(shards):
        for number in (20 * shard + row for shard in shards for row in range(20)):
            if Path("once-die-0").exists():
                with open("read", "a") as file:
                    file.write(".")
            yield {"x": float(number)}

    class Model(torch.nn.Linear):
        def forward(self, x):
            say("batch", trainer.state.global_step, x.sum().item())
            if trainer.state.global_step == 190 and once("die"):
                die()
            return {"loss": super().forward(x[:, None]).mean()}

    if __name__ == "__main__":
        shards = list(range(200))
        stream = datasets.IterableDataset.from_generator(numbers, gen_kwargs={"shards": shards})
        arguments = transformers.TrainingArguments(
            "out", max_steps=195, save_strategy="no", report_to=[], use_cpu=True, disable_tqdm=True,
            per_device_train_batch_size=20, dataloader_num_workers=2,
        )
        data = stream.shuffle(seed=1, buffer_size=20)
        trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=data)
        checkpoint_in_memory(trainer, every_steps=20)
        trainer.train()
"""


def test_the_trainer_resumes_with_the_same_batches_from_a_few_buffers_back(job, tmp_path):
    run = job(TRAINER, options="--max-restarts 1 --no-standby").wait()

    batches = run.said("batch")
    assert len(set(batches)) == 195 < len(batches)
    assert len((tmp_path / "read").read_text()) < 2000
    assert "will read all earlier batches" not in run.log
