"""Every benchmark runs in a small configuration and prints what its documentation promises."""

import importlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.repository import script_imports
from tests.support import proc
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
DEADLINE_S = 300.0  # beside other tests, and a simulator on every processor

Run = Callable[..., dict[str, Any]]


def start(spawn: Spawner, script: str, *options: str) -> Spawned:
    return spawn([str(ROOT / script), *options, "--json"], env={"TORCH_CPP_LOG_LEVEL": "ERROR"})


@pytest.fixture
def run(spawn: Spawner) -> Run:
    def run(script: str, *options: str, deadline_s: float = DEADLINE_S) -> dict[str, Any]:
        process = start(spawn, script, *options)
        result: dict[str, Any] = json.loads(
            process.expect_line(lambda line: line.startswith("{"), deadline_s)
        )
        assert process.wait() == 0, process.output()
        # multiprocessing's resource tracker ends when it has seen that its parent has
        wait_until(lambda: not proc.of_session(process.pid), 5.0)
        return result

    return run


@pytest.mark.soak
@pytest.mark.parametrize(
    "script",
    [
        *ROOT.glob("bench/launcher/*.py"),
        *ROOT.glob("bench/memory/*.py"),
        *ROOT.glob("bench/replica_groups/[!_]*"),
    ],
    ids=lambda path: f"{path.parent.name}/{path.name}",
)
def test_every_benchmark_starts(script: Path, spawn: Spawner) -> None:
    process = spawn([str(script), "--help"])
    assert process.wait(DEADLINE_S) == 0, process.output()


@pytest.mark.soak
def test_the_search_for_variables_is_measured_beside_a_plain_save(run: Run) -> None:
    figures = run("bench/memory/variables.py", "--layers", "2", "--teacher")
    assert figures["save_without_search_ms"] > 0
    assert figures.keys() >= {"added_ms", "ratio", "added_waits"}


@pytest.mark.soak
def test_a_scripts_size_is_measured_in_both_modes_beside_torch_save(run: Run) -> None:
    figures = run("bench/memory/script_sizes.py", "--only", "Counts", "--small")
    assert [name.split()[-1] for name in figures] == ["torch_save", "memory", "groups"]
    assert all(it["step"] > 0 and it["resume"] > 0 for it in figures.values())


def test_benchmarks_and_examples_import_only_what_there_is(spawn: Spawner) -> None:
    """Most of them run in the soak only."""
    files = [*ROOT.glob("bench/**/*.py"), *ROOT.glob("examples/**/*.py")]
    process = spawn([script_imports.__file__, *map(str, files)], env={"RIVAL_TIMEOUT_S": "1"})
    assert process.wait(DEADLINE_S) == 0, process.output()


def test_a_name_that_has_moved_within_the_benchmarks_is_found(
    spawn: Spawner, tmp_path: Path
) -> None:
    (tmp_path / "figures.py").write_text("MEDIAN = 1")
    (tmp_path / "kept.py").write_text("from figures import MEDIAN")
    (tmp_path / "name.py").write_text("def main():\n    from figures import MEAN")
    (tmp_path / "module.py").write_text("import steady_state")
    process = spawn([script_imports.__file__, *map(str, sorted(tmp_path.glob("*.py")))])
    assert process.wait(DEADLINE_S) == 1
    failed = [line.partition(":")[0] for line in process.stdout_path.read_text().splitlines()]
    assert failed == [str(tmp_path / "module.py"), str(tmp_path / "name.py")]


@pytest.mark.soak
@pytest.mark.parametrize("ranks", ["1", "2"])
def test_steady_state_pairs_plain_ddp_and_everstep(run: Run, ranks: str) -> None:
    options = ["--sizes", "0.1", "1", "--blocks", "2", "--ranks", ranks]
    rows = run("bench/replica_groups/steady_state.py", *options)["rows"]
    assert [row["parameters"] for row in rows] == ["0.1 M", "1 M"]
    for row in rows:
        assert row["ddp"]["percent_over_ddp"] == [0.0, 0.0, 0.0]
        assert row["everstep"]["steps_a_second"] > 0
        assert row["everstep"]["processor_ms"] > 0
        assert row["vote_ms"] > 0


@pytest.mark.soak
def test_the_timeline_has_each_phase_and_bucket_of_both_jobs(run: Run, tmp_path: Path) -> None:
    trace = tmp_path / "trace.json"
    options = ("--size=1", "--batches=4", "--starts=1", "--seconds=0", f"--trace={trace}")
    (row,) = run("bench/replica_groups/timeline.py", *options)["rows"]
    assert all(phase["ms"] > 0 for phase in row["phases"]["native"].values())
    absent = [name for name, phase in row["phases"]["plain"].items() if not phase["ms"]]
    assert absent == ["confirmation", "set .grad", "vote"]
    assert [len(starts) for starts in row["bucket_starts_ms"].values()] == [2, 2]
    events = json.loads(trace.read_text())["traceEvents"]
    assert sum(event["name"] == "forward" for event in events) == 4 * row["steps"]


@pytest.mark.soak
def test_kills_times_each_kill_and_counts_the_survivors_cpu_time(run: Run) -> None:
    kills = run("bench/replica_groups/kills.py", "--turns=1", "--kills=2")["kills"]["this checkout"]
    assert [kill["lost"] for kill in kills] == [0, 0]
    for kill in kills:
        assert 0 < kill["ms"]["seen"] < kill["ms"]["reconfigured"] < kill["ms"]["without_it"]
        assert kill["ms"]["survivors_cpu"] > 0


@pytest.mark.soak
def test_node_cost_counts_the_memory_and_the_bytes_of_each_case(run: Run) -> None:
    rows = run("bench/replica_groups/node_cost.py", "--ranks", "2", "--layers", "8")["rows"]
    ours = {row["case"]: row for row in rows if row["contender"] == "everstep"}
    sent = {"copies": 1, "copies-bf16": 0.5, "fsdp-bf16": 0.5, "diloco": 1, "diloco-8bit": 0.25}
    assert {case: ours[case]["between"] for case in sent} == pytest.approx(sent, abs=0.02)
    assert ours["frozen"]["peak"] < 1.5
    assert 0.5 < ours["checkpoint"]["saved"] < 1.5
    assert ours["return"]["fetched"] == pytest.approx(1, abs=0.05)


@pytest.mark.soak
def test_sharded_pairs_hsdp_and_everstep_and_times_a_kill(run: Run) -> None:
    found = run("bench/replica_groups/sharded.py", "--blocks", "2", "--steps", "2", "--kills", "1")
    assert all(len(found[key]) == 3 for key in ("everstep_ms", "hsdp_ms", "ratio", "kill_costs_ms"))


@pytest.mark.soak
def test_fewer_bits_move_the_language_models_loss_only_a_little(spawn: Spawner) -> None:
    options = ["--model", "tiny", "--steps", "10", "--sync-every", "5"]
    process = spawn([str(ROOT / "bench/replica_groups/language_model/precision.py"), *options])
    for name in ("bfloat16", "float16", "8 bits"):
        row = process.expect_line(lambda line, name=name: f"| {name} |" in line, DEADLINE_S)
        assert abs(float(row.split("|")[-2])) < 0.01
    assert process.wait(DEADLINE_S) == 0, process.output()


@pytest.mark.soak
def test_recovery_splits_the_time_and_counts_what_was_lost(run: Run) -> None:
    rows = run("bench/replica_groups/recovery.py", "--kills", "1", "--groups", "3", "--agents")[
        "rows"
    ]
    assert [row["agents"] for row in rows] == [False, True]
    for row in rows:
        assert (row["groups"], row["kills"], row["lost"], row["moved"]) == (3, 1, 0, 0)
        names = ("seen", "notified", "granted", "reconfigured", "without_it")
        times = [row[name][1] for name in names]
        assert times == sorted(times)


@pytest.mark.soak
def test_scale_counts_a_real_job_and_the_servers_of_a_thousand_nodes(run: Run) -> None:
    found = run("bench/replica_groups/scale.py", "--groups", "8", "--transfer-s", "0.2")
    (job,) = found["groups"]
    assert job["start"] >= 1
    assert job["store_kb"] > 0
    assert [row["event"] for row in found["nodes"]] == ["start", "failure", "return"]
    assert all(0 < row["lighthouse_mb"] + row["stores_mb"] < 100 for row in found["nodes"])


@pytest.mark.soak
def test_lighthouse_times_a_failure_among_its_members(run: Run) -> None:
    found = run(
        "bench/replica_groups/lighthouse.py",
        "--members",
        "20",
        "--failures",
        "2",
        "--quiet-s",
        "0.5",
    )
    assert found["members"] == 20
    for key in ("failure_to_last_grant_ms", "notice_spread_ms", "last_ready_to_last_grant_ms"):
        assert len(found[key]) == 3
    assert found["heartbeat_cpu_percent"] >= 0


@pytest.mark.soak
def test_rendezvous_times_a_join_and_a_loss(run: Run) -> None:
    found = run("bench/launcher/rendezvous.py", "--nodes", "4", "--times", "1", "--without-torch")
    assert found["nodes"] == 4
    assert [len(found["everstep"][key]) for key in ("join_ms", "loss_ms")] == [3, 3]


@pytest.mark.parametrize(
    ("what", "samples", "is_flat"),
    [
        ("fds", [24.0, 24, 25, 24, 24, 25, 25, 24], True),  # a transient one, however often
        ("fds", [24.0, 24, 24, 24, 24, 24, 25, 25], False),  # one more than before, for good
        ("fds", [24.0, 24, 25], None),
        ("rss_mib", [100.0, 100, 101, 101, 101, 101, 103, 103], True),
        ("rss_mib", [100.0, 100, 101, 101, 103, 103, 106, 106], False),
    ],
)
def test_the_soak_tells_a_leak_from_what_comes_and_goes(
    what: str, samples: list[float], is_flat: bool | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(ROOT / "bench/replica_groups"))
    check_growth = importlib.import_module("soak").check_growth
    assert (
        check_growth("survivor", what, [value for value in samples for _ in range(3)])["is_flat"]
        is is_flat
    )


@pytest.mark.soak
def test_a_short_soak_reports_every_figure(run: Run) -> None:
    result = run("bench/replica_groups/soak.py", "--minutes", "0.1")
    assert [row["what"] for row in result["rows"]] == ["rss_mib", "fds", "threads"] * 2
    assert (result["lost"], result["why_lost"]) == (0, [])
    assert result["kills"] >= 1


@pytest.mark.soak
def test_a_kill_every_ten_seconds_costs_no_computed_step(run: Run) -> None:
    found = run("bench/replica_groups/goodput.py", "--goal", "0", deadline_s=600.0)
    assert (found["kills"], found["lost"], found["why_lost"]) == (18, 0, [])


@pytest.mark.soak
def test_recovery_sweeps_over_the_phases_of_a_step(run: Run) -> None:
    rows = run(
        "bench/replica_groups/recovery.py",
        "--kills",
        "1",
        "--groups",
        "3",
        "--in",
        "all",
        deadline_s=600.0,
    )["rows"]
    assert [row["point"] for row in rows] == [
        "forward",
        "backward",
        "reduction",
        "reduced",
        "vote",
        "optimizer",
        "stepped",
    ]
    assert not any(row["lost"] or row["moved"] for row in rows)


@pytest.mark.soak
def test_live_recovery_measures_transfers_beside_a_bare_socket(run: Run) -> None:
    found = run(
        "bench/replica_groups/live_recovery.py",
        "--mib",
        "64",
        "--job-mib",
        "16",
        "--times",
        "1",
        "--transfers",
        "2",
        deadline_s=600.0,
    )
    assert found["returns"]["run_along"]["2"]["aborted"] == 0
    ways = {"bare", "bare_tuned", "one", "donors", "one_again", "group"}
    assert set(found["gb_s"]) == set(found["of_bare"]) == ways
    assert found["growth_mib"] < 64
    assert found["slow_reader"] > 0
    assert found["pause"]["fetch_ms"] > 0
    assert found["first_step"]["start_s"] > found["first_step"]["torch_s"] > 0


@pytest.mark.soak
def test_live_recovery_compares_many_donors_with_one_in_a_series(run: Run) -> None:
    found = run("bench/replica_groups/live_recovery.py", "--mib", "16", "--series", "3")
    for name in ("donors", "one_again"):
        mean, low, high = found[name]
        assert 0 < low <= mean <= high


@pytest.mark.soak
def test_failures_times_a_notice(run: Run) -> None:
    rows = run("bench/replica_groups/failures.py", "--times", "1", "--only", "notice")["rows"]
    assert list(rows) == ["notice to a subscriber, ms"]


@pytest.mark.soak
def test_a_rival_that_is_not_installed_is_a_line_that_says_how_to_install_it(
    spawn: Spawner,
) -> None:
    process = start(spawn, "bench/replica_groups/steady_state.py", "--with", "torchft")
    assert process.wait(DEADLINE_S) != 0
    assert "build torchft from its source" in process.stderr_path.read_text()


@pytest.mark.soak
def test_comparison_times_digests_of_small_and_large_models(run: Run) -> None:
    found = run("bench/replica_groups/comparison.py", "--blocks", "1")
    assert [len(times) for times in found.values()] == [3] * 6


@pytest.mark.soak
def test_probes_times_the_watch_for_nan_within_real_steps(run: Run) -> None:
    found = run("bench/replica_groups/probes.py", "--sizes", "0.1", "--steps", "5")
    assert [0 < percent < 100 for percent in found["0.1"].values()] == [True] * 4


@pytest.mark.soak
def test_monitor_measures_beats_kills_and_a_node(run: Run) -> None:
    found = run("bench/launcher/monitor.py", "--blocks", "3", "--kills", "1", "--seconds", "0.5")
    assert all(
        len(found[key]) == 3 for key in ("heartbeat_us", "with_section_us", "deadline_to_exit_ms")
    )
    assert found["with_stacks"] == 1


@pytest.mark.soak
def test_inprocess_times_an_exception_until_all_are_back(run: Run) -> None:
    found = run("bench/launcher/inprocess.py", "--ranks", "2", "--times", "3")
    assert len(found["es.restartable, 2 ranks"]) == 3


@pytest.mark.soak
def test_the_search_for_stragglers_is_timed_on_jobs_in_which_it_is_right(run: Run) -> None:
    found = run("bench/launcher/stragglers.py", "--blocks", "3", "--ranks", "800")
    assert found["worker"]["step_us"] > 0
    findings = [(it["finding"], it["rank"]) for it in found["lighthouse"].values()]
    assert findings == [(None, None), ("late-rank", 5), ("uneven-work", None)]


def checks_of_a_gpu(
    tmp_path: Path, spawn: Spawner, *only: str, deadline_s: float
) -> dict[str, str]:
    report = tmp_path / "report.json"
    # The checks' usual sizes and time limits are meant for a GPU.
    options = ["--device", "cpu", "--slow", "--report", str(report)]
    process = spawn([str(ROOT / "bench/gpu.py"), *options, "--only", *only])
    assert process.wait(deadline_s) == 0, process.output()
    return {row["name"]: row["result"] for row in json.loads(report.read_text())["checks"]}


@pytest.mark.soak
def test_the_run_on_a_gpu_names_what_this_machine_cannot_check(
    tmp_path: Path, spawn: Spawner
) -> None:
    assert checks_of_a_gpu(tmp_path, spawn, "nccl", deadline_s=DEADLINE_S) == {
        "nccl": "needs a GPU"
    }


@pytest.mark.soak
def test_the_run_on_a_gpu_works_on_the_processor(tmp_path: Path, spawn: Spawner) -> None:
    checks = ("averages", "step", "group_hang", "fsdp", "overhead", "restart")
    found = checks_of_a_gpu(tmp_path, spawn, *checks, deadline_s=600.0)
    assert found == dict.fromkeys(checks, "works")


@pytest.mark.soak
def test_checkpoints_are_compared_with_torchs_own(run: Run) -> None:
    ratios = run(
        "bench/replica_groups/checkpoints.py",
        "--megabytes",
        "1",
        "--dicts",
        "100",
        "--repeats",
        "1",
    )
    assert ratios["small_stall"] > 0
    assert ratios["stall"] > 0
    assert ratios["save"] > 0
    assert ratios["load"] > 0


@pytest.mark.soak
def test_strangers_times_steps_with_and_without_a_siege(run: Run) -> None:
    found = run("bench/replica_groups/strangers.py", "--blocks=1", "--steps=20")
    assert found["ratio"] == pytest.approx(found["besieged_ms"] / found["alone_ms"], rel=0.1)


@pytest.mark.soak
def test_simulated_nodes_save_replace_a_node_and_resume_from_their_directory(run: Run) -> None:
    (row,) = run("bench/memory/scale.py", "--nodes", "12")["rows"]
    assert 0 < row["median_s"] <= row["highest_s"]


@pytest.mark.soak
def test_a_restart_is_measured_for_each_gib(run: Run) -> None:
    figures = run("bench/memory/restart_cost.py", "--gib=0.25", "--kills=1", "worker")
    assert {row["phase"] for row in figures["rows"]} >= {"until the next step", "CPU"}


@pytest.mark.soak
def test_a_write_to_the_directory_needs_no_copy_in_host_memory(run: Run) -> None:
    assert run("bench/memory/directory.py", "--mib=128", "--rounds=1")["extra_mib"] < 16


@pytest.mark.soak
def test_a_write_to_a_bucket_needs_less_memory_than_half_the_state(run: Run) -> None:
    assert run("bench/memory/bucket.py", "--mib=768", "--rounds=1")["extra_mib"] < 384


@pytest.mark.soak
def test_a_nodes_requests_for_a_write_do_not_grow_with_the_job(run: Run) -> None:
    few, many = run("bench/memory/storage_requests.py", "--nodes", "10", "300")["rows"]
    assert many["median"] < 1.5 * few["median"]
