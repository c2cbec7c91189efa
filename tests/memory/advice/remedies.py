"""The messages that tell the user to change the script, each with a script that gets the message.

A script is written as a diff. A line that begins with `-` is what the message complains of, and
one with `+` is its remedy. There, `\\1` stands for a part of the message.
"""

import dataclasses
import textwrap

# A training is a list of jobs. Each has its number of ranks, and a disturbance as in training.py.
KILL = ((1, "kill 7"),)
LATE_KILL = ((1, "kill 19"),)
STOP = ((1, "stop 7"), (1, ""))
RESIZE = ((2, "stop 5"), (1, ""))


@dataclasses.dataclass(frozen=True)
class Remedy:
    # This is a regular expression.
    message: str
    diff: str
    jobs: tuple = KILL
    # The undisturbed run is that of the script before the change, unless that cannot run, or the
    # change is meant to give another result.
    changes_result: bool = False
    needs_library: bool = False
    # After a warning, the remedy also serves the checkpoints that were stored before it.
    continues: bool = False
    # Only a script that differs from the last job's gets the message.
    is_edited: bool = False
    # The message says to train anew in another directory.
    begins_anew: bool = False

    def script(self, sign):
        """Return the script before the change for "-", and after it for "+"."""
        lines = textwrap.dedent(self.diff).splitlines()
        return "\n".join(it[2:] for it in lines if it[:1] in ("", " ", sign))


SLOW = "will read all earlier batches of the epoch again"

OF_LOADERS = {
    "give a stream a state": Remedy(
        f"{SLOW}.* Give it state_dict\\(\\) and load_state_dict\\(\\), and pass it with the objects",
        """
          class Stream(IterableDataset):
              position = 0
              def __iter__(self):
                  while self.position < SAMPLES:
                      self.position += BATCH
                      yield batch_at(self.position - BATCH)
                  self.position = 0
        +     def state_dict(self):
        +         return {"position": self.position}
        +     def load_state_dict(self, state):
        +         self.position = state["position"]
          stream = Stream()
        + objects["stream"] = stream
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for epoch in memory.epochs(2):
              for _, x in memory.enumerate(DataLoader(stream, batch_size=None)):
                  train(model, optimizer, x)
        """,
    ),
    "give a stream with workers a state": Remedy(
        f"{SLOW}.*, and use torchdata's StatefulDataLoader",
        """
        + from torchdata.stateful_dataloader import StatefulDataLoader as DataLoader
          class Stream(IterableDataset):
              position = 0
              def __iter__(self):
                  while self.position < SAMPLES:
                      self.position += BATCH
                      yield batch_at(self.position - BATCH)
                  self.position = 0
        +     def state_dict(self):
        +         return {"position": self.position}
        +     def load_state_dict(self, state):
        +         self.position = state["position"]
          stream = Stream()
        + objects["stream"] = stream
          loader = DataLoader(stream, batch_size=None, num_workers=1)
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for epoch in memory.epochs(2):
              for _, x in memory.enumerate(loader):
                  train(model, optimizer, x)
        """,
        needs_library=True,
    ),
    "give torchdata's dataset a state": Remedy(
        "the dataset of the StatefulDataLoader has no state.*Give it state_dict\\(\\) and load",
        """
          from torchdata.stateful_dataloader import StatefulDataLoader
          class Stream(IterableDataset):
              position = 0
              def __iter__(self):
                  while self.position < SAMPLES:
                      self.position += BATCH
                      yield batch_at(self.position - BATCH)
                  self.position = 0
        +     def state_dict(self):
        +         return {"position": self.position}
        +     def load_state_dict(self, state):
        +         self.position = state["position"]
          loader = StatefulDataLoader(Stream(), batch_size=None)
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for epoch in memory.epochs(2):
              for _, x in memory.enumerate(loader):
                  train(model, optimizer, x)
        """,
        needs_library=True,
    ),
    "put a logger around the loop": Remedy(
        f"{SLOW}.* Put a logger or a progress bar around memory.enumerate",
        """
          def logged(items):
              for item in items:
                  yield item
                  print("next")
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for _, x in memory.enumerate(logged(iter(make_loader()))):
        + for _, x in logged(memory.enumerate(make_loader())):
              train(model, optimizer, x)
        """,
    ),
    "confirm an iterator's position": Remedy(
        'nothing is skipped. Pass (seek="none") to confirm',
        """
          objects["position"] = position = {"samples": 0}
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          memory.restore()
          stream = map(batch_at, range(position["samples"], SAMPLES, BATCH))
        - batches = memory.iter(stream)
        + batches = memory.iter(stream, \\1)
          for step in memory.steps(STEPS):
              train(model, optimizer, next(batches))
              position["samples"] += BATCH
        """,
    ),
    "count random batches": Remedy(
        'nothing is skipped.* or (seek="count") if its batches are random',
        """
          stream = ((batch_at(it), os.urandom(8)) for it in range(0, SAMPLES, BATCH))
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          memory.restore()
        - for _, (x, _) in memory.enumerate(stream):
        + for _, (x, _) in memory.enumerate(stream, \\1):
              train(model, optimizer, x)
        """,
    ),
    "seed the loader": Remedy(
        "the resume is not exact.* Seed the loader",
        """
        - shuffler = random.Random()
        + shuffler = random.Random(0)
          order = shuffler.sample(range(SAMPLES), STEPS)
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for _, x in memory.enumerate(map(batch_at, order)):
              train(model, optimizer, x)
        """,
        changes_result=True,
    ),
    "count batches that cannot be hashed": Remedy(
        'batches cannot be hashed, so .* Pass (seek="count") to confirm',
        """
          stream = ((batch_at(it), iter(())) for it in range(0, SAMPLES, BATCH))
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          memory.restore()
        - for _, (x, _) in memory.enumerate(stream):
        + for _, (x, _) in memory.enumerate(stream, \\1):
              train(model, optimizer, x)
        """,
    ),
    "trust a state": Remedy(
        'cannot be verified with batches that cannot be hashed. Pass (seek="state")',
        """
          class Loader:
              position = 0
              def __iter__(self):
                  while self.position < SAMPLES:
                      self.position += BATCH
                      yield batch_at(self.position - BATCH), iter(())
              def state_dict(self):
                  return {"position": self.position}
              def load_state_dict(self, state):
                  self.position = state["position"]
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for _, (x, _) in memory.enumerate(Loader()):
        + for _, (x, _) in memory.enumerate(Loader(), \\1):
              train(model, optimizer, x)
        """,
    ),
    "restore before creating the loader": Remedy(
        "cannot be found. Call memory.restore\\(\\) before you create the loader",
        """
          objects["position"] = position = {"samples": 0}
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - if os.path.exists("own.pt"):
        + if not memory.restore() and os.path.exists("own.pt"):
              weights, moments, position["samples"] = torch.load("own.pt")
              model.load_state_dict(weights)
              optimizer.load_state_dict(moments)
          batches = memory.iter(map(batch_at, range(position["samples"], SAMPLES, BATCH)))
          for step in memory.steps(position["samples"] // BATCH, STEPS):
              train(model, optimizer, next(batches))
              position["samples"] += BATCH
              if step == 2:
                  torch.save((model.state_dict(), optimizer.state_dict(), position["samples"]), "own.pt")
        """,
    ),
    "repeat the loader itself": Remedy(
        "Pass the DataLoader itself, as in memory.iter",
        """
          def forever(loader):
              while True:
                  yield from loader
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = memory.iter(forever(make_loader(shuffle=True)))
        + batches = memory.iter(make_loader(shuffle=True), repeat=True)
          for step in memory.steps(2 * STEPS):
              train(model, optimizer, next(batches))
        """,
        LATE_KILL,
    ),
    "use torch's own class": Remedy(
        "Repeating overrides DataLoader's __iter__.* write memory.iter\\(loader, repeat=True\\)",
        """
          class Repeating(DataLoader):
              def __iter__(self):
                  while True:
                      yield from super().__iter__()
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = memory.iter(Repeating(DATA, BATCH, shuffle=True))
        + batches = memory.iter(DataLoader(DATA, BATCH, shuffle=True), repeat=True)
          for step in memory.steps(2 * STEPS):
              train(model, optimizer, next(batches))
        """,
        LATE_KILL,
    ),
    "load in order": Remedy(
        "in_order=False. Remove that argument",
        """
        - loader = make_loader(num_workers=1, in_order=False)
        + loader = make_loader(num_workers=1)
          for _, x in es.MemoryCheckpointer(objects, **OPTIONS).enumerate(loader):
              train(model, optimizer, x)
        """,
    ),
    "do not start persistent workers": Remedy(
        "Do not iterate over it before the training loop",
        """
          loader = make_loader(num_workers=1, persistent_workers=True)
        - print(next(iter(loader)).shape)
          for _, x in es.MemoryCheckpointer(objects, **OPTIONS).enumerate(loader):
              train(model, optimizer, x)
        """,
    ),
    "let Everstep make the iterator": Remedy(
        "To keep its position, create it with memory.iter\\(loader\\)",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = iter(make_loader(shuffle=True))
        + batches = memory.iter(make_loader(shuffle=True))
          for step in memory.steps(STEPS):
              train(model, optimizer, next(batches))
        """,
    ),
    "create the iterator before the loop": Remedy(
        "memory.iter\\(\\) outlives .* before the loop",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = None
        + batches = memory.iter(make_loader(shuffle=True), repeat=True)
          for step in memory.steps(STEPS):
        -     batches = batches or memory.iter(make_loader(shuffle=True))
              train(model, optimizer, next(batches))
        """,
    ),
    "repeat a loader with Everstep's iterator": Remedy(
        "Create it before the loop, with (memory.iter\\(loader, repeat=True\\))",
        """
          loader = make_loader(shuffle=True)
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = None
        + batches = \\1
          for step in memory.steps(STEPS):
        -     if batches is None:
        -         batches = iter(loader)
              train(model, optimizer, next(batches))
        """,
    ),
    "show the batches for skipping": Remedy(
        "write (batches = memory.iter\\(.*\\)) before the loop, and pass its state",
        """
          import itertools
          state = {"position": 0}
          def next_batch():
              state["position"] += BATCH
              return batch_at(state["position"] - BATCH)
        + objects["state"] = state
          memory = es.MemoryCheckpointer(objects, max_skips=1, **OPTIONS)
        + \\1
          for step in memory.steps(STEPS):
        -     train(model, optimizer, next_batch())
        +     train(model, optimizer, next(batches))
        """,
    ),
    "call next() on the iterator": Remedy(
        "Call next\\(\\) on that iterator within the loop",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          batches = memory.iter(make_loader(shuffle=True))
        - for _, x in memory.enumerate(batches):
        + for step in memory.steps(STEPS):
        +     x = next(batches)
              train(model, optimizer, x)
        """,
    ),
    "do not interleave loops": Remedy(
        "Get the batches from memory.iter\\(loader\\)",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = memory.enumerate(make_loader(shuffle=True))
        + batches = memory.iter(make_loader(shuffle=True))
          for step in memory.steps(STEPS):
        -     train(model, optimizer, next(batches)[1])
        +     train(model, optimizer, next(batches))
        """,
    ),
    "put a prefetcher inside": Remedy(
        "another thread reads .* Put the prefetcher inside memory.iter",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = prefetched_by_thread(memory.iter(make_loader()))
        + batches = memory.iter(prefetched_by_thread(make_loader()))
          for step in memory.steps(STEPS):
              train(model, optimizer, next(batches))
        """,
    ),
    "put a prefetcher inside the loop": Remedy(
        "another thread runs .* Put the prefetcher inside memory.enumerate",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for _, x in prefetched_by_thread(memory.enumerate(make_loader())):
        + for _, x in memory.enumerate(prefetched_by_thread(make_loader())):
              train(model, optimizer, x)
        """,
    ),
    "read a passed stream in the loop": Remedy(
        "another thread reads ahead in the passed object 'stream'.* Read it in the loop instead",
        """
          objects["stream"] = stream = CountingStream()
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = prefetched_by_thread(stream)
          for step in memory.steps(STEPS):
        -     train(model, optimizer, next(batches))
        +     train(model, optimizer, stream.next_batch())
        """,
    ),
    "do not pass a prefetched stream": Remedy(
        "another thread reads ahead .* do not pass it and put the prefetcher inside memory.iter",
        """
          stream = CountingStream()
        - objects["stream"] = stream
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - batches = prefetched_by_thread(stream)
        + batches = memory.iter(prefetched_by_thread(stream))
          for step in memory.steps(STEPS):
              train(model, optimizer, next(batches))
        """,
    ),
    "pass an object with next_batch()": Remedy(
        "keep calling it, and pass the object to es.MemoryCheckpointer",
        """
          class Tokens:
              def __init__(self):
                  self.position = 0
              def next_batch(self):
                  self.position += BATCH
                  return batch_at(self.position - BATCH)
          tokens = Tokens()
        + objects["tokens"] = tokens
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - tokens = memory.iter(tokens)
          for step in memory.steps(STEPS):
              train(model, optimizer, tokens.next_batch())
        """,
        changes_result=True,
    ),
    "advance a position that was read ahead in the body": Remedy(
        "the loader reads ahead.* Advance the position in the loop's body",
        """
          def stream(start):
              for first in range(start, SAMPLES, BATCH):
        -         position["samples"] += BATCH
                  yield batch_at(first)
          objects["position"] = position = {"samples": 0}
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          memory.restore()
          for _, x in memory.enumerate(prefetched(stream(position["samples"])), seek="none"):
              train(model, optimizer, x)
        +     position["samples"] += BATCH
        """,
    ),
    "create the same iterators": Remedy(
        "Create the same iterators in the same order at every start",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - if not IS_LATER_JOB:
        -     examples = memory.iter(DATA)
        + examples = memory.iter(DATA)
          batches = memory.iter(make_loader(shuffle=True))
          for step in memory.steps(STEPS):
              train(model, optimizer, next(batches))
        """,
        STOP,
    ),
    "seed a large split": Remedy(
        "Seed the split as the last job did",
        """
        - generator = torch.Generator().manual_seed(int(IS_LATER_JOB))
        + generator = torch.Generator().manual_seed(0)
          training, rest = torch.utils.data.random_split(range(2**20 + 8), [0.5, 0.5], generator)
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              train(model, optimizer, batch_at(training[step]))
        """,
        ((2, "stop 5"), (2, "")),
    ),
    "put removed samples back": Remedy(
        "To keep the order, put the removed samples back",
        """
        - data = DATA[BATCH:] if IS_LATER_JOB else DATA
        + data = DATA
          loader = DataLoader(data, BATCH, shuffle=True)
          for _, x in es.MemoryCheckpointer(objects, **OPTIONS).enumerate(loader):
              train(model, optimizer, x)
        """,
        STOP,
    ),
    "catch an error within a stream": Remedy(
        "Catch the error within the stream, and yield the next sample there",
        """
          def stream():
              for first in range(0, SAMPLES, BATCH):
        -         yield batch_at(first) * (1 / (first - 20))
        +         try:
        +             yield batch_at(first) * (1 / (first - 20))
        +         except ZeroDivisionError:
        +             continue
          for _, x in es.MemoryCheckpointer(objects, max_skips=1, **OPTIONS).enumerate(stream()):
              train(model, optimizer, x)
        """,
        changes_result=True,
    ),
    # The result says that no more samples are lost or repeated than the buffer holds.
    "give up a shuffle buffer": Remedy(
        'Pass (seek="state") to resume at once, which loses the samples in that buffer',
        """
          import datasets
          stream = datasets.Dataset.from_dict({"id": range(SAMPLES)}).to_iterable_dataset(4)
          stream = stream.shuffle(seed=0, buffer_size=8)
          node = stream._ex_iterable.ex_iterable
          node.__class__ = type("Unknown", (type(node),), {})
          objects["seen"] = seen = []
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for _, batch in memory.enumerate(DataLoader(stream, BATCH)):
        + for _, batch in memory.enumerate(DataLoader(stream, BATCH), \\1):
              train(model, optimizer, DATA[batch["id"]])
              seen += batch["id"].tolist()
          model = blank()
          result = [int(max(len(seen), SAMPLES) - len(set(seen)) <= 8)]
        """,
        STOP,
        needs_library=True,
    ),
    "accept other random numbers in a shuffled stream": Remedy(
        'Pass (seek="state") to resume at once with other random numbers',
        """
          import datasets
          stream = datasets.Dataset.from_dict({"id": range(SAMPLES)}).to_iterable_dataset(4)
          stream = stream.map(lambda _: {"noise": random.random()}).shuffle(seed=0, buffer_size=8)
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for _, batch in memory.enumerate(DataLoader(stream, BATCH)):
        + for _, batch in memory.enumerate(DataLoader(stream, BATCH), \\1):
              train(model, optimizer, DATA[batch["id"]])
        """,
        needs_library=True,
    ),
    "trust the state of a stream in workers": Remedy(
        'stream\'s state cannot be verified .* Pass (seek="state") to trust it',
        """
          import datasets
          stream = datasets.Dataset.from_dict({"id": range(SAMPLES)}).to_iterable_dataset(4)
          def collate(rows):
              return DATA[[it["id"] for it in rows]], iter(())
          loader = DataLoader(stream.shuffle(seed=0, buffer_size=8), BATCH, num_workers=1, collate_fn=collate)
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for _, (x, _) in memory.enumerate(loader):
        + for _, (x, _) in memory.enumerate(loader, \\1):
              train(model, optimizer, x)
        """,
        needs_library=True,
    ),
}

OF_LOOPS = {
    "enter a stage that is done": Remedy(
        "Enter each loop at every start, with an empty range if it is done",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          is_done = os.path.exists("first.pt")
          if is_done:
              for it, state in zip(objects.values(), torch.load("first.pt")):
                  it.load_state_dict(state)
        - if not is_done:
        + if True:
              for epoch in memory.epochs(0 if is_done else STEPS):
                  train(model, optimizer, batch_at(epoch))
              torch.save([it.state_dict() for it in objects.values()], "first.pt")
          for epoch in memory.epochs(STEPS):
              train(model, optimizer, batch_at(2 * epoch))
        """,
        ((1, "stop 19"), (1, "")),
    ),
    "extend a finished training": Remedy(
        "To extend it, raise the .*number of steps above",
        """
        - for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
        + for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(2 * STEPS):
              train(model, optimizer, batch_at(step))
        """,
        ((1, ""), (1, "")),
        changes_result=True,
    ),
    "load a finished training": Remedy(
        "or (allow_finished=True) to load this one and run the code after its loop",
        """
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              train(model, optimizer, batch_at(step))
        """,
        ((1, ""), (1, "")),
    ),
    "begin the process group first": Remedy(
        "Call torch.distributed.init_process_group\\(\\) before restore\\(\\) and the loop",
        """
          import torch.distributed as dist
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - if RANKS > 1:
        -     dist.destroy_process_group()
          for _, x in memory.enumerate(make_loader()):
              train(model, optimizer, x)
        """,
        ((2, "kill 7"),),
    ),
    "change a tensor only for a new training": Remedy(
        "If it only sets up a new training, make it before restore\\(\\), or only if that returns False",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          is_restored = memory.restore()
        - if True:
        + if not is_restored:
              model.bias.data.fill_(0.5)
          for step in memory.steps(STEPS):
              train(model, optimizer, batch_at(step))
        """,
        STOP,
        is_edited=True,
    ),
    "count the rounds with epochs()": Remedy(
        "Write the loop around it with memory.epochs\\(\\)",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for epoch in range(2):
        + for epoch in memory.epochs(2):
              for _, x in memory.enumerate(make_loader(shuffle=True)):
                  train(model, optimizer, x)
        """,
        LATE_KILL,
    ),
    "count the rounds with steps()": Remedy(
        "Write the loop around it .* otherwise with memory.steps\\(\\)",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - for number in range(8):
        + for number in memory.steps(8):
              for step in memory.steps(3):
                  train(model, optimizer, batch_at(number + step))
        """,
        LATE_KILL,
    ),
    "make a second loop a stage": Remedy(
        "Put that loop within `(for _ in memory.epochs\\(1\\))`",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for step in memory.steps(STEPS):
              train(model, optimizer, batch_at(step))
          update = getattr(torch.optim.Adam, "step")
          def fine_tune():
              for step in memory.steps(STEPS):
                  getattr(loss_of(model, batch_at(2 * step)), "backward")()
                  update(optimizer)
                  model.weight.grad = model.bias.grad = None
          optimizer.zero_grad()
        - fine_tune()
        + \\1: fine_tune()
        """,
        LATE_KILL,
    ),
    "pass the optimizer that steps": Remedy(
        "Pass the optimizer that it uses",
        """
          model = torch.nn.Linear(4, 2, dtype=torch.float64)
          used = torch.optim.Adam(model.parameters(), lr=0.05)
        + objects["optimizer"] = used
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              train(model, used, batch_at(step))
        """,
    ),
    "restore before the loop": Remedy(
        "call memory.restore\\(\\) before the loop",
        """
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory.restore()
          for step in memory.steps(STEPS):
        -     memory.restore()
              train(model, optimizer, batch_at(step))
        """,
        changes_result=True,
    ),
    "name each training": Remedy(
        'Give each its own, as in es.MemoryCheckpointer\\(objects, (name=f"fold{i}")\\)',
        """
          for i in range(2):
              model = torch.nn.Linear(4, 2, dtype=torch.float64)
              optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
              objects = {"model": model, "optimizer": optimizer}
        -     memory = es.MemoryCheckpointer(objects, **OPTIONS)
        +     memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
              for step in memory.steps(STEPS):
                  train(model, optimizer, batch_at(step + i))
              result.append(model.bias.sum().item())
        """,
        LATE_KILL,
    ),
}

OF_OBJECTS = {
    "keep a number in a dict": Remedy(
        "Keep numbers and tensors in a dict that the loop updates",
        """
        - objects["seen"] = seen = 0
        + objects["progress"] = progress = {"seen": 0}
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
        -     train(model, optimizer, batch_at(seen))
        -     seen += BATCH
        +     train(model, optimizer, batch_at(progress["seen"]))
        +     progress["seen"] += BATCH
        """,
        changes_result=True,
    ),
    "leave a file out of a state": Remedy(
        "a state_dict\\(\\) and a load_state_dict\\(\\) that leave it out",
        """
          class Log:
              def __init__(self):
                  self.file = open("log", "a")
                  self.lines = 0
        +     def state_dict(self):
        +         return {"lines": self.lines}
        +     def load_state_dict(self, state):
        +         self.lines = state["lines"]
          objects["log"] = log = Log()
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              train(model, optimizer, batch_at(log.lines))
              log.lines += 1
        """,
        changes_result=True,
    ),
    "pass a sampler by itself": Remedy(
        "cannot be saved within another object. Pass it under a name of its own",
        """
          class Shuffler(torch.utils.data.Sampler):
              passes = 0
              def __iter__(self):
                  self.passes += 1
                  yield from random.Random(self.passes).sample(range(SAMPLES), SAMPLES)
              def state_dict(self):
                  return {"passes": self.passes}
              def load_state_dict(self, state):
                  self.passes = state["passes"]
          sampler = Shuffler()
        - objects["data"] = {"sampler": sampler}
        + objects["sampler"] = sampler
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for epoch in memory.epochs(3):
              for _, x in memory.enumerate(DataLoader(DATA, BATCH, sampler=sampler)):
                  train(model, optimizer, x)
        """,
        LATE_KILL,
        changes_result=True,
    ),
    "keep only a state": Remedy(
        "Only a new training can instead keep plain data there, such as a copy of its state_dict",
        """
          import copy
          objects["best"] = best = {}
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              train(model, optimizer, batch_at(step))
              if step == 2:
        -         best["model"] = copy.deepcopy(model)
        +         best["model"] = copy.deepcopy(model.state_dict())
        - result = best["model"].bias.tolist()
        + result = best["model"]["bias"].tolist()
        """,
        STOP,
    ),
    "create a module before the loop after the warning": Remedy(
        "was created within the loop and is no plain data.* Create it before the loop",
        """
          import copy
        - objects["best"] = best = {}
        + objects["best"] = best = {"model": copy.deepcopy(model)}
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              train(model, optimizer, batch_at(step))
              if step == 2:
                  best["model"] = copy.deepcopy(model)
          result = best["model"].bias.tolist()
        """,
        STOP,
        continues=True,
    ),
    "create a module before the loop": Remedy(
        "in the checkpoint, and the script has none there. Create it before the loop",
        """
          import copy
        - objects["best"] = best = {}
        + objects["best"] = best = {"model": copy.deepcopy(model)}
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              train(model, optimizer, batch_at(step))
              if step == 2:
                  best["model"] = copy.deepcopy(model)
          result = best["model"].bias.tolist()
        """,
        STOP,
    ),
    "make a new object optional": Remedy(
        "To resume without what is missing on either side.* pass (optional=\\[.*?\\])",
        """
          if IS_LATER_JOB:
              objects["average"] = torch.optim.swa_utils.AveragedModel(model)
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              train(model, optimizer, batch_at(step))
        """,
        STOP,
    ),
    "add a later group before the loop": Remedy(
        "Add that group before the loop, and no longer within it",
        """
          head = torch.nn.Linear(2, 2, dtype=torch.float64)
          whole = torch.nn.Sequential(model, head)
        + optimizer.add_param_group({"params": head.parameters()})
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
        -     if step == 3:
        -         optimizer.add_param_group({"params": head.parameters()})
              train(whole, optimizer, batch_at(step))
        """,
        STOP,
    ),
    "add a group to unfreeze layers": Remedy(
        "To unfreeze layers later, call its add_param_group\\(\\)",
        """
          objects["optimizer"] = optimizer = torch.optim.Adam([model.bias], lr=0.05)
          for step in es.MemoryCheckpointer(objects, find_state=False, **OPTIONS).steps(STEPS):
              if step == 2:
        -         later = torch.optim.Adam([model.weight], lr=0.05)
        +         optimizer.add_param_group({"params": [model.weight]})
              model.zero_grad()
              train(model, optimizer, batch_at(step))
        -     if step >= 2:
        -         later.step()
        """,
        STOP,
    ),
    "keep a new key despite the script's own checkpoint": Remedy(
        "To keep a new key, load that checkpoint only if memory.restore\\(\\) returns False",
        """
          objects["progress"] = progress = {"step": 0}
          if IS_LATER_JOB:
              progress["new"] = 1
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
        - if os.path.exists("own.pt"):
        + if not memory.restore() and os.path.exists("own.pt"):
              weights, moments, saved = torch.load("own.pt")
              model.load_state_dict(weights)
              optimizer.load_state_dict(moments)
              progress.update(saved)
          for step in memory.steps(progress["step"], STEPS):
              train(model, optimizer, batch_at(step))
              progress.update(step=step + 1, latest=step)
              if step == 2:
                  torch.save((model.state_dict(), optimizer.state_dict(), progress), "own.pt")
          result = [int(not IS_LATER_JOB or "new" in progress)]
        """,
        STOP,
    ),
    "pass a second optimizer": Remedy(
        "so a resume would lose its state. Create it before the loop and pass it",
        """
          objects["optimizer"] = optimizer = torch.optim.Adam([model.bias], lr=0.05)
        + objects["later"] = later = torch.optim.Adam([model.weight], lr=0.05)
          for step in es.MemoryCheckpointer(objects, find_state=False, **OPTIONS).steps(STEPS):
        -     if step == 2:
        -         later = torch.optim.Adam([model.weight], lr=0.05)
              model.zero_grad()
              train(model, optimizer, batch_at(step))
              if step >= 2:
                  later.step()
        """,
        STOP,
    ),
    "pass a wrapped optimizer": Remedy(
        "If a passed object wraps an optimizer of torch, pass that optimizer too",
        """
          class Wrapper:
              def state_dict(self):
                  return {}
              def load_state_dict(self, state):
                  for it in model.parameters():
                      moment = torch.full_like(it, float("nan"))
                      optimizer.state[it] = {"step": torch.ones(()), "exp_avg": moment, "exp_avg_sq": moment}
          objects = {"model": model, "wrapper": Wrapper()}
        + objects["optimizer"] = optimizer
          for step in es.MemoryCheckpointer(objects, find_state=False, **OPTIONS).steps(STEPS):
              train(model, optimizer, batch_at(step * BATCH))
        """,
        ((1, "kill 8"),),
        begins_anew=True,
    ),
    "flatten a tensor subclass": Remedy(
        "Give that class __tensor_flatten__\\(\\) and __tensor_unflatten__",
        """
          class Boxed(torch.Tensor):
              def __new__(cls, inner):
                  self = torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)
                  self.inner = inner
                  return self
              @classmethod
              def __torch_dispatch__(cls, function, types, args, kwargs=None):
                  return Boxed(function(*(getattr(it, "inner", it) for it in args), **kwargs or {}))
        +     def __tensor_flatten__(self):
        +         return ["inner"], None
        +     @staticmethod
        +     def __tensor_unflatten__(tensors, *_):
        +         return Boxed(tensors["inner"])
          objects["totals"] = totals = {"bias": Boxed(torch.zeros(2, dtype=torch.float64))}
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              train(model, optimizer, batch_at(step))
              totals["bias"].inner += model.bias.detach()
          result = totals["bias"].inner.tolist()
        """,
        changes_result=True,
    ),
    "allow infinite weights": Remedy(
        "If such values are intended, pass (check_weights=False)",
        """
          objects["gate"] = gate = torch.nn.ParameterList([torch.zeros(2, dtype=torch.float64)])
          optimizer.add_param_group({"params": gate.parameters()})
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              train(model, optimizer, batch_at(step) * gate[0].softmax(0)[0])
              gate[0].data[1] = -torch.inf
        """,
        changes_result=True,
    ),
    # Rank 0 has the batches of an undisturbed run.
    "allow ranks that differ": Remedy(
        'If the ranks are meant to differ, as in local SGD, pass (check_weights="finite")',
        """
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              train(getattr(model, "module", model), optimizer, DATA[step + RANK :][:BATCH])
              over_ranks(0)
        """,
        ((2, "kill 7"),),
    ),
    "call the DDP wrapper": Remedy(
        "call the DDP wrapper and not its module",
        """
          for _, x in es.MemoryCheckpointer(objects, **OPTIONS).enumerate(make_loader()):
        -     train(getattr(model, "module", model), optimizer, x)
        +     train(model, optimizer, x)
              over_ranks(0)
        """,
        ((2, "kill 7"),),
    ),
    "pass DeepSpeed's engine": Remedy(
        "is a part of a DeepSpeed engine. Pass the engine itself",
        """
          engine = deepspeed_engine(model, {"stage": 1})
        - objects = {"model": model, "optimizer": engine.optimizer}
        + objects = {"engine": engine}
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
              engine.backward(loss_of(engine, batch_at(step).float()))
              engine.step()
        """,
        changes_result=True,
        needs_library=True,
    ),
    "turn off a feature of DeepSpeed": Remedy(
        "DeepSpeed's elastic_checkpoint.* Turn that off, or use only the engine's own",
        """
        - engine = deepspeed_engine(model, {"stage": 1, "elastic_checkpoint": True})
        + engine = deepspeed_engine(model, {"stage": 1})
          for step in es.MemoryCheckpointer({"engine": engine}, **OPTIONS).steps(STEPS):
              engine.backward(loss_of(engine, batch_at(step).float()))
              engine.step()
        """,
        changes_result=True,
        needs_library=True,
    ),
}

OF_VARIABLES = {
    "ignore a counter of each job": Remedy(
        'If it is meant to begin anew in each job, pass (ignore=\\["\\w+"\\])',
        """
          in_job = 0
        - memory = es.MemoryCheckpointer(objects, find_state=False, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, find_state=False, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              train(model, optimizer, batch_at(step))
              in_job += 1
        """,
    ),
    "ignore a late object": Remedy(
        'in place of `epoch == 5`. If the training does not depend on it, pass (ignore=\\["\\w+"\\])',
        """
          probe = None
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              if step == 3:
                  probe = torch.optim.swa_utils.AveragedModel(model)
              train(model, optimizer, batch_at(step))
              if probe is not None:
                  print(loss_of(probe, DATA).item())
        """,
        STOP,
    ),
    "create a late object before the loop": Remedy(
        "and a resume cannot make that. Create it before the loop",
        """
          from torch.optim.swa_utils import AveragedModel
        - average = None
        + average = AveragedModel(model)
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
        -     if step == 3:
        -         average = AveragedModel(model)
              train(model, optimizer, batch_at(step))
              if step >= 3:
                  average.update_parameters(model)
          result = average.module.bias.tolist()
        """,
        STOP,
        continues=True,
    ),
    "run a block again": Remedy(
        'If the block that does it is safe to run again, .*?pass (ignore=\\["\\w+"\\])',
        """
          phase = 0
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              if phase == 0 and step >= 2:
                  model.weight.register_hook(torch.sign)
                  phase = 1
              train(model, optimizer, batch_at(step))
        """,
        STOP,
        continues=True,
    ),
    "let a hook's line run after a resume": Remedy(
        "Let that line run after a resume too, as with `step >= 5 and not is_done`",
        """
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory, is_done = es.MemoryCheckpointer(objects, ignore=["is_done"], **OPTIONS), False
          for step in memory.steps(STEPS):
        -     if step == 2:
        +     if step >= 2 and not is_done:
        +         is_done = True
                  model.weight.register_hook(torch.sign)
              train(model, optimizer, batch_at(step))
        """,
        STOP,
        continues=True,
    ),
    "pass an object that saves a library's numbers": Remedy(
        "To keep them, pass an object whose state_dict\\(\\) and load_state_dict\\(\\) do that",
        """
          import networkx
          graph = networkx.Graph(visits=0)
        + class Visits:
        +     def state_dict(self):
        +         return dict(graph.graph)
        +     def load_state_dict(self, state):
        +         graph.graph.update(state)
        + objects["visits"] = Visits()
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, ignore=["graph"], **OPTIONS)
          for step in memory.steps(STEPS):
              graph.graph["visits"] += 1
              train(model, optimizer, batch_at(step) / graph.graph["visits"])
        """,
    ),
    "ignore an iterator": Remedy(
        'If the training does not depend on `\\w+`, pass (ignore=\\["\\w+"\\])',
        """
          import itertools
          colors = itertools.cycle(["red", "green", "blue"])
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              train(model, optimizer, batch_at(step))
              print(next(colors))
        """,
    ),
    "compute a value anew": Remedy(
        'To compute such a value anew, pass (ignore=\\["\\w+"\\])',
        """
          scale = None
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              if scale is None:
                  scale = torch.full((), 0.5)
              train(model, optimizer, batch_at(step) * scale)
        """,
        STOP,
        is_edited=True,
    ),
    "let a line run after a resume": Remedy(
        "as with `epoch >= 5 and scheduler is None`",
        """
          scheduler = None
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for epoch in memory.epochs(4):
        -     if epoch == 1:
        +     if epoch >= 1 and scheduler is None:
                  scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 18)
              for step in memory.steps(6):
                  train(model, optimizer, batch_at(step))
                  if scheduler is not None:
                      scheduler.step()
        """,
        ((1, "kill 15"),),
    ),
    "ignore a limit for each job": Remedy(
        'If that is a limit for each job, pass (ignore=\\["\\w+"\\])',
        """
          in_job = 0
        - memory = es.MemoryCheckpointer(objects, keep_every=8, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, keep_every=8, \\1, **OPTIONS)
          for step in memory.steps(STEPS):
              if in_job == 8 and OPTIONS["directory"]:
                  break
              train(model, optimizer, batch_at(step))
              in_job += 1
        """,
        ((1, ""), (1, "")),
    ),
    "compute the rate from the loop's numbers": Remedy(
        "Compute the rate from the loop's own numbers",
        """
          import itertools
          counter = itertools.count()
          for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
        -     optimizer.param_groups[0]["lr"] = 0.05 / (1 + next(counter))
        +     optimizer.param_groups[0]["lr"] = 0.05 / (1 + step)
              train(model, optimizer, batch_at(step))
        """,
        ((1, "kill 8"),),
    ),
    "set a counter from the loop's numbers": Remedy(
        "the counter `seen` is .* Set it from the loop's own numbers",
        """
          seen = 0
          for step in es.MemoryCheckpointer(objects, find_state=False, **OPTIONS).steps(STEPS):
        +     seen = step * BATCH
              train(model, optimizer, batch_at(seen))
              seen += BATCH
        """,
    ),
    "compute the rate from the epoch": Remedy(
        "from the counter `count`.* as from `(epoch \\* len\\(loader\\) \\+ index)`",
        """
          size = 2 if IS_LATER_JOB else BATCH
          loader = make_loader(size)
          count = 0
          memory = es.MemoryCheckpointer(objects, **OPTIONS)
          for epoch in memory.epochs(2):
              for index, x in memory.enumerate(loader):
        -         optimizer.param_groups[0]["lr"] = 0.05 * (1 - count / (2 * len(loader)))
        +         optimizer.param_groups[0]["lr"] = 0.05 * (1 - (\\1) / (2 * len(loader)))
                  train(model, optimizer, x)
                  count += 1
                  if (index + 1) * size == SAMPLES:
                      result.append(optimizer.param_groups[0]["lr"] - 0.025 / len(loader))
          model = blank()
        """,
        STOP,
    ),
}

OF_RESIZES = {
    "allow the resize": Remedy(
        "or pass (resizable=True) to es.MemoryCheckpointer",
        """
        - memory = es.MemoryCheckpointer(objects, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, \\1, **OPTIONS)
          for _, x in memory.enumerate(make_loader()):
              train(model, optimizer, x)
        """,
        RESIZE,
    ),
    "keep a stream's position in a dict": Remedy(
        'keep the position of the whole job in a dict among the objects.* pass (seek="none")',
        """
          def stream(start):
              for first in range(start, SAMPLES, BATCH):
        +         position["samples"] += BATCH
                  yield batch_at(first)
        + objects["position"] = position = {"samples": 0}
          memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        + memory.restore()
        - for _, x in memory.enumerate(stream(0)):
        + for _, x in memory.enumerate(stream(position["samples"]), \\1):
              train(model, optimizer, x)
        """,
        RESIZE,
    ),
    "advance a position of workers in the body": Remedy(
        "only in the loader's workers.* Advance the position in the loop's body",
        """
          class Stream(IterableDataset):
              def __iter__(self):
                  for first in range(position["samples"], SAMPLES, BATCH):
        -             position["samples"] += BATCH
                      yield batch_at(first)
          objects["position"] = position = {"samples": 0}
          memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
          memory.restore()
          for _, x in memory.enumerate(DataLoader(Stream(), None, num_workers=1), seek="none"):
              train(model, optimizer, x)
        +     position["samples"] += BATCH
        """,
        RESIZE,
    ),
    # The result has the last job's batches, which must be those of the whole epoch.
    "begin the epoch again": Remedy(
        'To begin that epoch again instead, pass (seek="rewind")',
        """
          memory = es.MemoryCheckpointer(objects, resizable=IS_LATER_JOB, ignore=["result"], **OPTIONS)
          stream = map(batch_at, range(0, SAMPLES, BATCH))
        - for index, x in memory.enumerate(stream):
        + for index, x in memory.enumerate(stream, \\1):
              train(model, optimizer, x)
              result += [index, x.sum().item()]
          model = blank()
        """,
        RESIZE,
    ),
    "let Everstep read a passed loader": Remedy(
        "has the position of one rank in the data. Read it with memory.enumerate",
        """
          from torchdata.stateful_dataloader import StatefulDataLoader
          sampler = torch.utils.data.DistributedSampler(DATA, RANKS, RANK)
          objects["loader"] = loader = StatefulDataLoader(DATA, BATCH // RANKS, sampler=sampler)
          memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        - batches = iter(loader)
        + batches = memory.iter(loader)
          for step in memory.steps(STEPS):
              train(model, optimizer, next(batches))
        """,
        RESIZE,
        needs_library=True,
    ),
    "seed accelerate's sampler": Remedy(
        "which may need (use_seedable_sampler=True)",
        """
          from accelerate import Accelerator, DataLoaderConfiguration
        - loading = DataLoaderConfiguration(use_stateful_dataloader=True)
        + loading = DataLoaderConfiguration(use_stateful_dataloader=True, \\1)
          accelerator = Accelerator(cpu=True, dataloader_config=loading)
          loader = accelerator.prepare(DataLoader(DATA, BATCH // RANKS, shuffle=True))
          memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
          for epoch in memory.epochs(2):
              for _, x in memory.enumerate(loader):
                  train(model, optimizer, x)
        """,
        RESIZE,
        changes_result=True,
        needs_library=True,
    ),
    "sum a passed meter": Remedy(
        "If these count or collect something, add (per_rank={.*?})",
        """
          objects["meter"] = meter = Meter()
        - memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, resizable=True, \\1, **OPTIONS)
          for _, x in memory.enumerate(make_loader()):
              train(model, optimizer, x)
              meter.add(x)
          result = [meter.mean()]
        """,
        RESIZE,
    ),
    "sum a total and its count in a dict": Remedy(
        "If these count or collect something, add (per_rank={.*?})",
        """
          objects["progress"] = progress = {"step": 0, "total": 0.0, "count": 0}
        - memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, resizable=True, \\1, **OPTIONS)
          for _, x in memory.enumerate(make_loader()):
              train(model, optimizer, x)
              progress["step"] += 1
              progress["total"] += x.square().sum().item()
              progress["count"] += len(x)
          result = [progress["step"], over_ranks(progress["total"]) / over_ranks(progress["count"])]
        """,
        RESIZE,
    ),
    "sum a meter that was found": Remedy(
        "For a total, add (per_rank={.*?})",
        """
          meter = Meter()
        - memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, resizable=True, \\1, **OPTIONS)
          for _, x in memory.enumerate(make_loader()):
              train(model, optimizer, x)
              meter.add(x)
          result = [meter.mean()]
        """,
        RESIZE,
    ),
    "take the parameters of rank 0": Remedy(
        "If the values of rank 0 will do for all, add (per_rank={.*?})",
        """
          torch.manual_seed(RANK)
          objects["probe"] = probe = torch.nn.Linear(4, 2, dtype=torch.float64)
          objects["probing"] = probing = torch.optim.Adam(probe.parameters())
        - memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, resizable=True, \\1, **OPTIONS)
          for _, x in memory.enumerate(make_loader()):
              train(model, optimizer, x)
              train(probe, probing, DATA)
          result = probe.bias.tolist()
        """,
        ((2, "stop 9"), (1, "")),
    ),
    "keep the global batch": Remedy(
        "derive the batch size or the accumulation from the world size",
        """
        - loader = make_loader(2 * RANKS)
        + loader = make_loader(BATCH)
          for _, x in es.MemoryCheckpointer(objects, resizable=True, **OPTIONS).enumerate(loader):
              train(model, optimizer, x)
        """,
        RESIZE,
        changes_result=True,
    ),
    "count for the whole job": Remedy(
        "progress.batches grew by .* Count for the whole job",
        """
          objects["progress"] = progress = {"batches": 0}
          memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
          for index, x in memory.enumerate(make_loader(RANKS)):
              (loss_of(model, x) * RANKS / BATCH).backward()
        -     progress["batches"] += 1
        +     progress["batches"] += RANKS
              if (index + 1) * RANKS % BATCH == 0:
                  optimizer.step()
                  optimizer.zero_grad()
          result = [progress["batches"]]
        """,
        RESIZE,
    ),
    "sum a count of one rank": Remedy(
        "progress.batches grew by .* (per_rank={.*?})",
        """
          objects["progress"] = progress = {"batches": 0}
        - memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        + memory = es.MemoryCheckpointer(objects, resizable=True, \\1, **OPTIONS)
          for index, x in memory.enumerate(make_loader(RANKS)):
              (loss_of(model, x) * RANKS / BATCH).backward()
              progress["batches"] += 1
              if (index + 1) * RANKS % BATCH == 0:
                  optimizer.step()
                  optimizer.zero_grad()
          result = [over_ranks(progress["batches"])]
        """,
        RESIZE,
    ),
    "keep a scheduler's pace": Remedy(
        "scheduler advanced by .* derive the batch size from the world size",
        """
        - size, accumulation = 1, 4 // RANKS
        + size, accumulation = 2 // RANKS, 2
          scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda it: 1 - it / 24)
          memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
          for index, x in memory.enumerate(make_loader(size * RANKS)):
              (loss_of(model, x) / accumulation).backward()
              if (index + 1) % accumulation == 0:
                  optimizer.step()
                  optimizer.zero_grad()
              scheduler.step()
        """,
        RESIZE,
        changes_result=True,
    ),
    "multiply a schedule under accelerate": Remedy(
        "Write each length of its schedule as a number of steps times accelerator.num_processes",
        """
          from accelerate import Accelerator
          accelerator = Accelerator(cpu=True)
        - length = STEPS
        + length = STEPS * accelerator.num_processes
          scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=length)
          optimizer, scheduler = accelerator.prepare(optimizer, scheduler)
          for _, x in es.MemoryCheckpointer(objects, resizable=True, **OPTIONS).enumerate(make_loader()):
              train(model, optimizer, x)
              scheduler.step()
        """,
        RESIZE,
        needs_library=True,
    ),
    "use fully_shard": Remedy(
        "is sharded by FSDP1. Use fully_shard",
        """
          from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
          if RANKS > 1:
        -     model = FullyShardedDataParallel(model.module, device_id=torch.device("cpu"))
        +     model = fully_shard(model.module)
              optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
          objects = {"model": model, "optimizer": optimizer}
          for _, x in es.MemoryCheckpointer(objects, resizable=True, **OPTIONS).enumerate(make_loader()):
              train(model, optimizer, x)
        """,
        ((2, "stop 5"), (4, "")),
    ),
}

OF_TRAINERS = {
    "keep the count of a Trainer's subclass in a dict": Remedy(
        "training changes Annealing.batches.* or keep the state in a dict that you pass as `objects`",
        """
          from transformers import Trainer, TrainingArguments
          from everstep.integrations.huggingface import checkpoint_in_memory
          state = {"batches": 0}
          class Annealing(Trainer):
              batches = 0
              def compute_loss(self, model, inputs, **_):
        -         count = self.batches = self.batches + 1
        +         count = state["batches"] = state["batches"] + 1
                  return loss_of(model, inputs["x"] / count)
          arguments = TrainingArguments(
              "own", max_steps=STEPS, use_cpu=True, save_strategy="no", report_to="none", remove_unused_columns=False
          )
          trainer = Annealing(model, arguments, train_dataset=[{"x": it} for it in DATA])
          checkpoint_in_memory(trainer, {"state": state}, **OPTIONS)
          trainer.train()
        """,
        needs_library=True,
    ),
    "give a Trainer's subclass a state": Remedy(
        "does not call Annealing._load_optimizer_and_scheduler.* define state_dict\\(\\)",
        """
          from transformers import Trainer, TrainingArguments
          from everstep.integrations.huggingface import checkpoint_in_memory
          class Annealing(Trainer):
              batches = 0
              def compute_loss(self, model, inputs, **_):
                  self.batches += 1
                  return loss_of(model, inputs["x"] / self.batches)
              def _load_optimizer_and_scheduler(self, checkpoint):
                  super()._load_optimizer_and_scheduler(checkpoint)
        +     def state_dict(self):
        +         return {"batches": self.batches}
        +     def load_state_dict(self, state):
        +         self.batches = state["batches"]
          arguments = TrainingArguments(
              "own", max_steps=STEPS, use_cpu=True, save_strategy="no", report_to="none", remove_unused_columns=False
          )
          trainer = Annealing(model, arguments, train_dataset=[{"x": it} for it in DATA])
          checkpoint_in_memory(trainer, **OPTIONS)
          trainer.train()
        """,
        needs_library=True,
    ),
    # The result is the last learning rate, which shows the length that applies.
    "change the accumulation together with a length": Remedy(
        "Change the accumulation in the script too, so that the length applies",
        """
          scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12 if RANKS > 1 else 36)
          optimization = [optimizer], [{"scheduler": scheduler, "interval": "step"}]
        - accumulation = 1
        + accumulation = 2 // RANKS
          lightning_fit(model, optimization, make_loader(2 * RANKS), (), accumulation, resizable=True)
          model, result = blank(), [optimizer.param_groups[0]["lr"]]
        """,
        RESIZE,
        changes_result=True,
        needs_library=True,
    ),
    "change a rate in a hook of the step": Remedy(
        "To change a setting now, set it in a hook of the training step",
        """
          import lightning.pytorch as pl
          class Decay(pl.Callback):
              def on_train_epoch_start(self, trainer, _):
        -         optimizer.param_groups[0]["lr"] = 0.01 if IS_LATER_JOB else 0.05
        +         optimizer.param_groups[0]["lr"] = 0.05
        +     def on_train_batch_start(self, trainer, *_):
        +         if trainer.global_step >= 10:
        +             optimizer.param_groups[0]["lr"] = 0.01
          lightning_fit(model, optimizer, make_loader(), [Decay()])
        """,
        STOP,
        changes_result=True,
        needs_library=True,
    ),
    "derive the batch sizes of several loaders": Remedy(
        "Keep their batch sizes, or after a resize derive them from the world size",
        """
        - size = BATCH // 2
        + size = BATCH // RANKS
          loaders = [make_loader(size * RANKS), make_loader(size * RANKS)]
          lightning_fit(model, optimizer, loaders, resizable=True)
        """,
        RESIZE,
        changes_result=True,
        needs_library=True,
    ),
}

REMEDIES = OF_LOADERS | OF_LOOPS | OF_OBJECTS | OF_VARIABLES | OF_RESIZES | OF_TRAINERS
