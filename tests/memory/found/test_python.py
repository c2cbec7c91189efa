"""The bytecode and the frames of this Python allow the search, or the job says that they do not."""

SCRIPT = """
import contextlib
from everstep.state.found.liveness import flow_of
from everstep.state.found.self_test import does_search_work
from everstep.state.found.source import source_of
from everstep.state.inspection.frames import stack

def loop(expected):
    frame = stack()[-2]
    flow = flow_of(frame.code)
    live = flow.live(frame.offset) & flow.variables - {"contextlib", "loop", "stack", "flow_of"}
    assert live - {"main"} == set(expected.split()), live
    frame.assign("count", 10)
    yield 1

def main(limit):
    count, best, row = 0, 0, 3
    for item in loop("count best row limit"):
        with contextlib.nullcontext():
            large = [row for row in range(item)]
        count += len(large) + row
        if count > limit:
            best = count
    return count, best

assert does_search_work()
count = 0
for step in loop("count"):
    squares = [count for count in range(3)]
    count += len(squares)
assert (count, main(5)) == (13, (14, 14))
"""


def test_live_variables_are_found_and_assigned(spawn):
    child = spawn(["-c", SCRIPT])
    assert child.wait() == 0, child.output()


def test_a_python_with_unknown_bytecode_stops_the_job_until_the_search_is_turned_off(job):
    source = """
    import dis
    instructions = dis.get_instructions
    dis.get_instructions = lambda code: [
        it._replace(opname=it.opname.replace("STORE", "PUT")) for it in instructions(code)
    ]
    tiny = Tiny(find_state=FINDS)
    for _ in tiny.memory.steps(3):
        tiny.train()
    """
    refused = job(source.replace("FINDS", "True")).wait(90)

    assert "pass find_state=False" in refused.log
    assert refused.steps == []
    assert job(source.replace("FINDS", "False")).wait().steps == [1, 2, 3]
