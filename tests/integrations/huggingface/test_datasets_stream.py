"""A stream of `datasets` resumes in its own order, and loses only what is broken."""

import base64
import itertools
import json
from collections import Counter

import pytest
import torch

import everstep as es
from everstep.integrations.huggingface import prepare
from everstep.integrations.replica_groups.datasets_stream import Guard, guarded
from everstep.state.batch_checksum import checksum_of
from everstep.state.packing import pack, unpack

pytestmark = pytest.mark.extra
datasets = pytest.importorskip("datasets")
transformers = pytest.importorskip("transformers")

FILES = 8
ROWS = 40


def write_files(folder, broken=(), rows=ROWS):
    paths = [folder / f"part-{number}.jsonl" for number in range(FILES)]
    for number, path in enumerate(paths):
        lines = [json.dumps({"index": number * rows + row}) for row in range(rows)]
        if number in broken:
            lines[rows // 2] = '{"index": '
        path.write_text("\n".join(lines) + "\n")
    return list(map(str, paths))


def of_files(paths, **options):
    features = datasets.Features({"index": datasets.Value("int64")})
    return datasets.load_dataset(
        "json", data_files=paths, split="train", streaming=True, features=features, **options
    )


def numbers(shards, rows=ROWS, on_read=int):
    for shard in shards:
        for index in range(shard * rows, (shard + 1) * rows):
            on_read(index)
            yield {"index": index}


def generated(files=FILES, **arguments):
    arguments["shards"] = list(range(files))
    return datasets.IterableDataset.from_generator(numbers, gen_kwargs=arguments)


def doubled(batch):
    return {"twice": [2 * it for it in batch["index"]]}


SHUFFLED = {
    "rows": lambda _: generated().shuffle(seed=1, buffer_size=12),
    "tables": lambda paths: of_files(paths, chunksize=100).shuffle(seed=1, buffer_size=30),
    "all in the buffer": lambda paths: of_files(paths).shuffle(seed=1),
    "mapped after": lambda paths: (
        of_files(paths).shuffle(seed=1, buffer_size=21).map(doubled, batched=True, batch_size=7)
    ),
    "filtered before": lambda paths: (
        of_files(paths).filter(lambda row: row["index"] % 3).shuffle(seed=1, buffer_size=12)
    ),
    "twice": lambda _: generated().shuffle(seed=1, buffer_size=8).shuffle(seed=2, buffer_size=8),
    "mixed": lambda paths: datasets.interleave_datasets(
        [of_files(paths).shuffle(seed=1, buffer_size=20), of_files(paths)], [0.7, 0.3], seed=0
    ),
}


@pytest.mark.parametrize("epoch", [0, 1])
@pytest.mark.parametrize("kind", SHUFFLED)
def test_a_shuffle_has_the_librarys_order_and_resumes_in_it(tmp_path, kind, epoch):
    whole = SHUFFLED[kind](write_files(tmp_path))

    def copy(*, is_guarded=True):
        stream = whole.shard(1, 0)
        stream.set_epoch(epoch)
        return guarded(stream, Guard((), workers=0)) if is_guarded else stream

    expected = [row["index"] for row in copy(is_guarded=False)]
    found = []
    state = None
    while len(found) < len(expected):
        stream = copy()
        if state is not None:
            stream.load_state_dict(unpack(state))
        count = len(found)
        for row in itertools.islice(stream, 53):
            found.append(row["index"])
            state = pack(stream.state_dict())
        assert len(found) > count
    assert found == expected


class Tally(torch.nn.Module):
    """With plain SGD, a sample's weight is not 0 once the job has trained on it."""

    def __init__(self, samples):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(samples))

    def forward(self, index):
        return {"loss": -self.weight[index].sum()}


def trainer_of(folder, stream, samples=FILES * ROWS, **settings):
    defaults = {"per_device_train_batch_size": 4, "save_strategy": "no", "optim": "sgd"}
    defaults |= {"learning_rate": 1.0, "lr_scheduler_type": "constant", "max_grad_norm": 0.0}
    args = transformers.TrainingArguments(
        str(folder / "out"), use_cpu=True, report_to=[], disable_tqdm=True, **defaults | settings
    )
    trainer = transformers.Trainer(Tally(samples), args, train_dataset=stream)
    prepare(trainer)
    return trainer


def counts_of(trainer):
    return [round(it) for it in trainer.model.weight.tolist()]


def skips_in(caplog):
    return [it for it in caplog.messages if "skipped at step" in it]


@pytest.mark.parametrize(
    ("broken", "buffer_size", "workers"),
    [((1,), 0, 0), ((0, 7), 0, 0), ((2, 5), 20, 0), ((3,), 20, 2)],
)
def test_a_broken_line_costs_its_file_once_in_two_epochs_and_the_log_names_it(
    tmp_path, caplog, broken, buffer_size, workers
):
    paths = write_files(tmp_path, broken)
    stream = of_files(paths)
    if buffer_size:
        stream = stream.shuffle(seed=0, buffer_size=buffer_size)
    steps = 2 * (FILES - len(broken)) * ROWS // 4
    trainer = trainer_of(tmp_path, stream, max_steps=steps, dataloader_num_workers=workers)
    trainer.train()
    assert counts_of(trainer) == [2 * (it // ROWS not in broken) for it in range(FILES * ROWS)]
    assert sorted(path for path in paths for line in skips_in(caplog) if path in line) == [
        paths[number] for number in broken
    ]


def test_the_rows_before_the_damage_are_trained_on_and_a_resume_remembers_it(tmp_path, caplog):
    def on_read(index):
        if index == 52:
            raise ValueError("the record is cut short")

    settings = {"save_strategy": "steps", "save_steps": 20}
    trainer_of(tmp_path, generated(on_read=on_read), max_steps=20, **settings).train()
    trainer = trainer_of(tmp_path, generated(on_read=on_read), max_steps=73, **settings)
    trainer.train(resume_from_checkpoint=True)
    assert counts_of(trainer) == [int(not 52 <= it < 80) for it in range(FILES * ROWS)]
    (line,) = skips_in(caplog)
    assert "the rest of the stream's shard 1 after 12 rows" in line


@pytest.mark.parametrize("is_batched", [False, True])
def test_a_sample_for_which_map_raises_is_all_that_is_lost(tmp_path, caplog, is_batched):
    def tokenize(row):
        if 150 in torch.tensor(row["index"]):
            raise ValueError("text input must be of type str")
        return {"other": row["index"]}

    stream = of_files(write_files(tmp_path)).map(tokenize, batched=is_batched, batch_size=16)
    trainer = trainer_of(tmp_path, stream.shuffle(seed=0, buffer_size=10), max_steps=80)
    trainer.train()
    assert counts_of(trainer) == [int(it != 150) for it in range(FILES * ROWS)]
    (line,) = skips_in(caplog)
    assert 'the sample {"index":150}' in line


def test_an_outage_under_the_trainer_changes_no_weight(tmp_path, caplog):
    failures = []

    def on_read(index):
        if (failures or index == 52) and len(failures) < 30:
            failures.append(index)
            raise ValueError("502 Bad Gateway")

    settings = {"max_steps": 40, "gradient_accumulation_steps": 2}
    trainer = trainer_of(tmp_path, generated(on_read=on_read), **settings)
    trainer.train()
    assert len(failures) == 30
    assert trainer.model.weight.tolist() == [0.5] * FILES * ROWS
    assert skips_in(caplog) == []


def test_a_stream_without_files_gives_the_script_its_error_and_loses_nothing_in_silence(tmp_path):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ({"index": index + 0 // (index - 50)} for index in range(100))

    with pytest.raises(ZeroDivisionError):
        trainer_of(tmp_path, Stream(), max_steps=20).train()


def test_a_resume_reads_a_few_buffers_of_a_shuffled_stream_however_far_it_has_come(tmp_path):
    reads = Counter()

    def train(steps, **arguments):
        stream = generated(100, on_read=lambda index: reads.update([index]))
        settings = {"save_strategy": "steps", "save_steps": 200, "per_device_train_batch_size": 16}
        trainer = trainer_of(
            tmp_path, stream.shuffle(seed=0, buffer_size=10), 4000, max_steps=steps, **settings
        )
        reads.clear()
        trainer.train(**arguments)
        return counts_of(trainer)

    whole = train(202)
    assert train(202, resume_from_checkpoint=str(tmp_path / "out/checkpoint-200")) == whole
    # The library reads each of the ten files that it has open from its beginning. And the
    # loader's state may be STATE_EVERY batches old.
    assert reads.total() < 10 * ROWS + 400 + 16 * es.ShardedLoader.STATE_EVERY


@pytest.mark.parametrize("workers", [0, 3])
def test_a_resume_early_in_a_later_epoch_keeps_that_epochs_order(tmp_path, caplog, workers):
    """The stored state is from after the epoch's first batch, when only one worker has read."""
    saved = es.ShardedLoader.STATE_EVERY + 2
    # An epoch has 96 steps.
    files, rows = 6, 64
    settings = {"max_steps": 150, "save_strategy": "steps", "save_steps": saved}
    if workers:
        settings |= {
            "dataloader_num_workers": workers,
            "dataloader_multiprocessing_context": "fork",
        }

    def train(**arguments):
        stream = generated(files, rows=rows)
        stream = stream.shuffle(seed=0, buffer_size=10, max_buffer_input_shards=1)
        # The rate falls, so a sample's weight shows in which steps it was trained on.
        trainer = trainer_of(tmp_path, stream, files * rows, lr_scheduler_type="linear", **settings)
        trainer.train(**arguments)
        return trainer.model.weight.tolist()

    whole = train()
    checkpoint = tmp_path / f"out/checkpoint-{saved}"
    position = json.loads((checkpoint / "trainer_state.json").read_text())["stateful_callbacks"]
    assert [state[:2] for state in position["everstep"]["states"]] == [[1, 1]]
    assert train(resume_from_checkpoint=str(checkpoint)) == whole
    assert "read again" not in caplog.text


def test_the_position_of_0_4_0_in_a_shuffled_stream_opens(tmp_path):
    stream = generated().shuffle(seed=0, buffer_size=10)
    trainer_of(tmp_path, stream, max_steps=30, save_strategy="steps", save_steps=30).train()
    file = tmp_path / "out/checkpoint-30/trainer_state.json"
    saved = json.loads(file.read_text())
    position = saved["stateful_callbacks"]["everstep"]
    for key in ("waiting", "postponed", "ends", "lost_pieces"):
        del position[key]
    # That release has stored the library's own state, and the digest of the batch after it.
    plain = stream.shard(1, 0)
    rows = iter(plain)
    assert len([*itertools.islice(rows, 80)]) == 80
    state = {"count": 20, "stream": plain.state_dict()}
    content = pack([state, checksum_of([[*itertools.islice(rows, 4)]])])
    position["states"] = [[0, 20, base64.b64encode(content).decode()]]
    file.write_text(json.dumps(saved))
    trainer = trainer_of(tmp_path, stream, max_steps=80)
    trainer.train(resume_from_checkpoint=True)
    assert counts_of(trainer) == [1] * FILES * ROWS
