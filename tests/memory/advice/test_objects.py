"""An object's own error at a resume is not blamed on a change of the script."""


def test_the_error_names_the_object_whose_state_dict_raises(training):
    jobs = training("""
        class Tracker:
            latest = None

            def state_dict(self):
                assert self.latest is not None
                return {"latest": self.latest}

            def load_state_dict(self, state):
                self.latest = state["latest"]

        objects["tracker"] = tracker = Tracker()
        for step in es.MemoryCheckpointer(objects, **OPTIONS).steps(STEPS):
            train(model, optimizer, batch_at(step * BATCH))
            tracker.latest = step
    """)
    jobs.run(1, "stop 5").run(1, code=90)
    assert "state_dict() of 'tracker' has raised AssertionError" in jobs.log
    assert "Undo the change" not in jobs.log

    jobs.source = jobs.source.replace("assert self.latest is not None", "")
    jobs.run(1).assert_undisturbed()


def test_nan_in_a_repeated_step_that_was_finite_is_a_wrong_resume(training):
    jobs = training("""
        class Wrapper:
            def state_dict(self):
                return {}

            def load_state_dict(self, state):
                for it in model.parameters():
                    moment = torch.full_like(it, float("nan"))
                    optimizer.state[it] = {"step": torch.ones(()), "exp_avg": moment, "exp_avg_sq": moment}

        objects = {"model": model, "wrapper": Wrapper()}
        for step in es.MemoryCheckpointer(objects, ignore=["optimizer"], **OPTIONS).steps(STEPS):
            train(model, optimizer, batch_at(step * BATCH))
    """)
    jobs.run(1, "kill 8", code=90)
    assert "the resume is wrong: after step 7 the weights of rank 0 are NaN" in jobs.log
