"""Blocks that run only in some iterations neither refuse a healthy script nor make it end wrong."""

import signal

import pytest

from tests.memory.found.rehearsal import Job, resumed
from tests.support.variants import with_quick

HEALTHY = {
    "loader_for_each_size": """
        size, loader = None, None
        for epoch in memory.epochs(4):
            wanted = 1 if epoch < 1 else 2
            if wanted != size:
                size = wanted
                loader = torch.utils.data.DataLoader(data, batch_size=size)
            for i in memory.steps(8):
                train(i, loader.batch_size)
    """,
    "setting_of_a_sampler": """
        sampler, last_epoch = torch.utils.data.DistributedSampler(data, 1, 0), -1
        for step in memory.steps(32):
            if step // 8 != last_epoch:
                last_epoch = step // 8
                sampler.set_epoch(last_epoch)
            train(list(sampler)[step % 8])
    """,
    "mapped_shard": """
        for number in range(4):
            numpy.save(FOLDER / f"{number}.npy", numpy.full(8, 1 + number / 4))
        class Shards:
            def __init__(self):
                self.number, self.tokens = 0, numpy.load(FOLDER / "0.npy", mmap_mode="r")
            def get(self, step):
                number = step // 8
                if number != self.number:
                    self.tokens = numpy.load(FOLDER / f"{number}.npy", mmap_mode="r")
                    self.number = number
                return self.tokens[step % 8]
        shards = Shards()
        for step in memory.steps(32):
            train(step, shards.get(step))
    """,
    "scheduler_for_each_phase": """
        phase = scheduler = None
        for epoch in memory.epochs(4):
            wanted = "first" if epoch < 1 else "second"
            if wanted != phase:
                phase = wanted
                scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
            for i in memory.steps(8):
                train(i)
                scheduler.step()
    """,
    "state_for_each_document": """
        last, hidden = None, 0.0
        for step in memory.steps(32):
            if step // 8 != last:
                last, hidden = step // 8, 0.0
            hidden += 0.1
            train(step, hidden)
    """,
    "file_behind_a_flag": """
        def announce(text):
            print(step, text)
        is_open, file = False, None
        for step in memory.steps(32):
            if not is_open:
                file = open(FOLDER / "log", "a")
                announce(f"step {step} opens the file")
                is_open = True
            file.write(str(train(step)))
        file.close()
    """,
    "tracker_whose_block_also_calls_the_scheduler": """
        scheduler, last_epoch = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5), 0
        def next_epoch():
            scheduler.step()
        for step in memory.steps(32):
            if step // 8 != last_epoch:
                last_epoch, file = step // 8, open(FOLDER / "log", "a")
                file.close()
                next_epoch()
            train(step)
    """,
    "alternating_flag": """
        is_first_player = True
        for step in memory.steps(32):
            if is_first_player:
                nn.functional.mse_loss(model(data[0]), data[1, :, :1]).backward()
                torch.manual_seed(step)
                is_first_player = False
            else:
                is_first_player = True
            train(step, 1 + is_first_player)
    """,
    "checks_in_the_first_step": """
        is_checked = False
        for step in memory.steps(32):
            loss = train(step)
            if not is_checked:
                torch.testing.assert_close(loss, loss)
                is_checked = True
    """,
    "branches_without_else": """
        mode = "l1"
        for step in memory.steps(32):
            if mode == "l2":
                criterion = nn.MSELoss()
            elif mode == "l1":
                criterion = nn.L1Loss()
            train(step, 1, criterion)
    """,
    "same_condition_twice": """
        def main(rank):
            scores = []
            for epoch in memory.epochs(4):
                for i in memory.steps(8):
                    train(i)
                if rank == 0 and epoch % 2 == 0:
                    prediction = torch.distributions.Normal(model(data).detach(), 1.0)
                if epoch % 2 == 0:
                    if rank == 0:
                        scores.append(prediction.mean.sum())
            return scores
        result = main(0)
    """,
    "condition_changes_in_between": """
        count = 0
        for step in memory.steps(32):
            if count % 3 == 0:
                kept = 1 + step / 32
            count += 1
            if count % 3 == 0:
                train(step, kept)
    """,
    "header_of_a_table": """
        import csv, io
        writer, has_header = csv.DictWriter(io.StringIO(), ["loss"]), False
        for step in memory.steps(32):
            if not has_header:
                writer.writeheader()
                has_header = True
            writer.writerow({"loss": train(step).item()})
    """,
    "start_of_the_epoch_takes_the_last_item": """
        factors = [0.5, 1.0, 1.5]
        for epoch in memory.epochs(3):
            factor = factors.pop(0)
            for i in memory.steps(8):
                train(i, factor)
    """,
    "start_of_the_epoch_reads_totals_and_rates": """
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        total, result = torch.zeros(()), []
        def one_epoch(before):
            first_rate = scheduler.get_last_lr()[0]
            same_rate = optimizer.param_groups[0]["lr"]
            for i in memory.steps(8):
                total.add_(train(i).detach())
                scheduler.step()
            return first_rate, same_rate, total.item() - before
        for epoch in memory.epochs(4):
            result.append(one_epoch(total.item()))
    """,
    "start_of_the_epoch_reads_containers": """
        import random
        order, rates, losses = list(range(8)), [0.5, 1.0, 1.5, 0.7, 0.2, 0.1], [1.0]
        def one_epoch(batches, rate):
            last = losses[-1]
            for i in memory.steps(8):
                losses.append(train(batches[i][0], rate / (1 + last)).item())
        for epoch in memory.epochs(4):
            random.Random(epoch).shuffle(order)
            one_epoch([[it] for it in order], rates.pop(0))
    """,
}


@pytest.mark.parametrize("name", with_quick(HEALTHY, *[*HEALTHY][:6]))
def test_a_script_with_such_a_block_ends_like_an_undisturbed_run(tmp_path, name):
    first = resumed(tmp_path, HEALTHY[name], stops=(17, 19), FOLDER=tmp_path)

    assert first.saved.obstacles == first.saved.risks == first.saved.warnings == []


def test_large_outputs_that_each_step_computes_anew_are_not_stored(tmp_path):
    source = """
    class Trainer:
        def step(self, i):
            self.logits = model(data.repeat(99, 1, 1))
            return train(i, self.logits.mean().item() ** 2)
    trainer, has_teacher, total, hidden = Trainer(), True, 0, torch.zeros(2000)
    for step in memory.steps(32):
        for _ in range(2):
            outputs = {"logits": model(data.repeat(99, 1, 1))}
        if has_teacher:
            targets = torch.ones(2000) * step
        trainer.step(step)
        hidden = hidden.detach() + model(data).sum()
        total += outputs["logits"].sum().item() + hidden.sum().item()
        if has_teacher:
            total += targets.sum().item()
    result = total
    """
    assert resumed(tmp_path, source).names == {"total", "hidden"}


def test_a_setting_that_is_named_like_the_model_may_be_edited_within_an_epoch(tmp_path):
    source = """
    config = argparse.Namespace(model=argparse.Namespace(late=LATE))
    def one_epoch(epoch, late):
        for i in memory.steps(8):
            train(i, late if epoch * 8 + i > 21 else 1.0)
    for epoch in memory.epochs(3):
        one_epoch(epoch, config.model.late)
    """
    resumed(tmp_path, source.replace("LATE", "1.0"), edited=source.replace("LATE", "0.5"))


def test_an_autocast_that_the_loop_makes_once_is_a_late_object(tmp_path):
    source = """
    precision = torch.enable_grad()
    for step in memory.steps(32):
        if step == 3:
            precision = torch.autocast("cpu")
        with precision:
            train(step)
    """
    (obstacle,) = Job(tmp_path, source, stop_at=9).saved.obstacles

    assert "`precision`" in obstacle


def test_epochs_without_an_inner_loop_do_not_look_at_the_variables(tmp_path):
    source = """
    class Watched(list):
        def __len__(self):
            LOOKS.append(1)
            return 1
    watched, result = Watched(), []
    for epoch in memory.epochs(5):
        train(epoch), repr(watched)
        result.append(len(LOOKS))
    """
    counts = Job(tmp_path, source, LOOKS=[]).result[1]

    assert counts[0] == counts[-1] > 0


def test_a_local_variable_of_a_signal_handler_does_not_hide_its_namesake(tmp_path):
    source = """
    def handle(*_):
        total = "asked to stop"
        print(total)
    INSTALLED.__code__ = handle.__code__
    total = 0
    for step in memory.steps(32):
        total += train(step).item()
    """

    # Only the main thread may install a handler, so the script's code replaces this one's.
    def stand_in(*_):
        pass

    previous = signal.signal(signal.SIGUSR2, stand_in)
    try:
        assert Job(tmp_path, source, stop_at=3, INSTALLED=stand_in).names == {"total"}
    finally:
        signal.signal(signal.SIGUSR2, previous)
