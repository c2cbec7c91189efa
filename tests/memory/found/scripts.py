"""Scripts that pass only their model and optimizer. Each follows the lines of rehearsal.HEAD."""

import textwrap

MODULE_LEVEL = """
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=32)
scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)
ema = copy.deepcopy(model).requires_grad_(False)
step, best, phase, history, counts, running = 0, float("inf"), "warm", [], {}, torch.zeros(())
for epoch in memory.epochs(4):
    for i in memory.steps(8):
        optimizer.zero_grad()
        with torch.autocast("cpu", enabled=False):
            loss = model(data[i]).square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        for average, weight in zip(ema.parameters(), model.parameters()):
            average.data.lerp_(weight.data, 0.1)
        step += 1
        running += loss.detach()
        counts[phase] = counts.get(phase, 0) + 1
        if step == 5:
            phase = "main"
    history.append({"epoch": epoch, "loss": loss.item()})
    if abs(epoch - 1) < best:
        best, best_epoch = abs(epoch - 1), epoch
result = [ema, step, best_epoch, history, counts, running, scaler.get_scale()]
"""

SCRIPTS = {
    "module_level": MODULE_LEVEL,
    "in_main": f"def main():{textwrap.indent(MODULE_LEVEL, '    ')}    return result\nresult = main()",
    "function_for_one_epoch": """
        class Meter:
            def __init__(self):
                self.total, self.window = 0.0, collections.deque(maxlen=5)
            def add(self, value):
                self.total += value
                self.window.append(value)
        def train_one_epoch(step, everything):
            meters, total = collections.defaultdict(lambda: Meter()), 0
            for i in memory.steps(8):
                loss = train(i, 1 / (1 + step))
                meters["loss"].add(loss.item())
                everything.append(step)
                total += loss.detach()
                step += 1
            return step, [meters["loss"].total, sum(meters["loss"].window), total]
        def main():
            step, means, everything = 0, [], []
            for epoch in memory.epochs(4):
                seen = step
                step, mean = train_one_epoch(step, everything)
                means.append([seen, mean])
            return means, everything
        result = main()
    """,
    "trainer_class": """
        class Trainer:
            def __init__(self):
                self.scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=2)
                self.step, self.sums = 0, []
            def run_epoch(self):
                self.losses = losses = []
                self.batches = torch.utils.data.DataLoader(data)
                for i in memory.steps(len(self.batches)):
                    losses.append(train(i).item())
                    self.scheduler.step(losses[-1])
                    self.step += 1
                    if self.step == 4:
                        self.first = losses[-1]
            def validate(self):
                self.held_out = torch.utils.data.DataLoader(data)
                return len(self.held_out)
            def close(self):
                pass
            def fit(self):
                for self.epoch in memory.epochs(4):
                    self.run_epoch()
                    self.sums.append([self.epoch, sum(self.losses), self.validate()])
        trainer = Trainer()
        trainer.fit()
        result = [trainer.step, trainer.sums, trainer.first]
    """,
    "start_of_the_epoch": """
        rate, begun, result, rng = 0.1, [], [], numpy.random.default_rng(0)
        for epoch in memory.epochs(4):
            rate *= 0.5
            begun.append(epoch)
            order = rng.permutation(8)
            losses, teacher = [], copy.deepcopy(model)
            before = [it.detach().clone() for it in model.parameters()]
            score = model(data).sum().item()
            for i in memory.steps(8):
                factor = rate + teacher(data).mean().item() ** 2 + rng.random()
                losses.append(train(order[i], factor).item())
            result.append([losses, before, score, len(begun)])
    """,
    "first_assigned_in_the_loop": """
        def main():
            zeros, best_model = torch.zeros(()), None
            hidden, pair = zeros, [zeros, zeros]
            for step in memory.steps(32):
                loss = train(step, 1 + hidden + pair[0]).item()
                hidden = zeros if step % 12 == 0 else hidden + 0.1
                pair[0] = zeros if step % 12 == 0 else hidden
                smooth = loss if step == 0 else 0.9 * smooth + 0.1 * loss
                if step == 7:
                    best_state, best_model = copy.deepcopy(model.state_dict()), copy.deepcopy(model)
                    no_copy = model.state_dict()
            return smooth, best_state, best_model, no_copy
        result = main()
    """,
    "closures_and_globals": """
        calls = 0
        class Registry:
            count = 0
        def count():
            global calls
            calls += 1
            Registry.count += 2
        def make_average():
            value = 0.0
            def update(new):
                nonlocal value
                value = 0.9 * value + 0.1 * new
                return value
            return update
        def main():
            average, step = make_average(), 0
            def advance():
                nonlocal step
                step += 1
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1 / (1 + step))
            for epoch in memory.epochs(4):
                for i in memory.steps(8):
                    last = average(train(i).item())
                    advance(), count(), scheduler.step()
            return last, step, calls, Registry.count
        result = main()
    """,
    "unfreezes_and_changes_layers": """
        class Cached(nn.Module):
            def __init__(self):
                super().__init__()
                self.length, self.table, self.temperature = None, None, 1.0
            def forward(self, x):
                if self.length != len(x):
                    self.length, self.table = len(x), torch.arange(len(x))[:, None]
                return x / self.temperature + self.table / 10
        model.extend([Cached(), nn.BatchNorm1d(1, affine=False)])
        model[0].requires_grad_(False)
        for epoch in memory.epochs(4):
            if epoch == 1:
                model[0].requires_grad_(True)
                model[3].temperature, model[4].momentum = 2.0, 0.5
            if epoch == 0:
                model[4].eval()
            for i in memory.steps(8):
                train(i)
    """,
    "second_optimizer_accumulates": """
        shift = torch.ones((), requires_grad=True)
        other = torch.optim.Adam([shift], lr=0.01)
        for step in memory.steps(32):
            train(step, shift)
            if step % 4 == 3:
                other.step()
                other.zero_grad()
        result = shift
    """,
    "switches_between_objects": """
        first, second = nn.MSELoss(), nn.L1Loss()
        criterion, best, latest = first, [], []
        for epoch in memory.epochs(4):
            if epoch == 1:
                criterion = second
                best = latest = []
            for i in memory.steps(8):
                latest.append(train(i, criterion=criterion).item())
        result = best
    """,
    "sparse_writes_to_a_large_array": """
        visits, counts = numpy.zeros(9_000_000), numpy.zeros(1_000_000)
        for step in memory.steps(32):
            visits[7 + step] += train(step).item()
            numpy.add.at(counts, [7 + step], 1)
        result = [visits.sum(), counts.sum()]
    """,
    "comprehension_of_the_module": """
        total = torch.zeros(())
        def run(factor):
            for step in memory.steps(32):
                total.add_(train(step, factor).detach())
        [run(it) for it in (0.5,)]
        result = total
    """,
    "generator_expression_and_defaults": """
        class Smoother:
            def __call__(self, value, seen=[]):
                seen.append(value)
                return sum(seen)
        def count(*, calls={"all": 0}):
            calls["all"] += 1
            return calls["all"]
        def main():
            scale = 1.0
            factors = (scale for _ in iter(int, 1))
            for step in memory.steps(32):
                last = Smoother()(train(step, next(factors) / count()).item())
                scale = 1 / (2 + step)
            return last
        result = main()
    """,
    "generator_around_the_epochs": """
        class Trainer:
            def __init__(self):
                self.criterion, self.steps = nn.L1Loss(), 0
            def epochs(self):
                for epoch in memory.epochs(4):
                    yield epoch, self.steps
        def main(trainer):
            for _ in trainer.epochs():
                for i in memory.steps(8):
                    train(i, 1, trainer.criterion)
                    trainer.steps += 1
            return trainer.steps
        result = main(Trainer())
    """,
    "settings_and_cache_of_a_dataset": """
        class Samples(torch.utils.data.Dataset):
            def __init__(self):
                self.noise, self.shard, self.rows = 0.0, -1, None
            def __getitem__(self, index):
                if index // 16 > self.shard:
                    self.shard, self.rows = index // 16, torch.arange(16) + index // 16
                return self.rows[index % 16] / 16 + self.noise
        samples = torch.utils.data.Subset(Samples(), range(32))
        for step in memory.steps(32):
            if step == 5:
                samples.dataset.noise = 0.5
            train(step, samples[step])
    """,
    "cached_views_of_an_average": """
        average, views = copy.deepcopy(model), None
        for step in memory.steps(32):
            train(step)
            if views is None:
                views = list(average.state_dict().values()), list(model.state_dict().values())
                row = average[0].weight.data[3]
            for mean, it in zip(*views):
                mean.lerp_(it, 0.1)
            row += 1
        result = average
    """,
    "stream_that_is_no_loader": """
        class Stream:
            position = 0
            def __next__(self):
                self.position += 3
                return self.position
        stream = Stream()
        for step in memory.steps(32):
            train(next(stream))
    """,
}
