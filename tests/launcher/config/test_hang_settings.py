"""What `everstep run` makes of settings of rank monitoring: on the command line, and in files."""

import signal
from pathlib import Path

import pytest

from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE
from everstep.core.restarts.restart_config import RestartPolicyName
from everstep.errors import ConfigError
from everstep.launcher.config.option_table import OPTIONS
from tests.launcher.config.typed import settings, values

SECTION = """
trainer: {lr: 0.1}
setup:
  - resilience:
      fault_tolerance:
        initial_rank_heartbeat_timeout: 600
        rank-heartbeat-timeout: null
        rank_section_timeouts: {setup: 600, step: 30.5, save: null}
        rank_out_of_section_timeout: 120
        rank_termination_signal: SIGTERM
        safety_factor: 4
        max_no_progress_cycles: 5
        use_infra_group_rank: false
"""


def test_the_same_can_be_said_on_the_command_line_and_in_a_file(tmp_path: Path) -> None:
    path = tmp_path / "ft.yaml"
    path.write_text(SECTION)
    from_file = settings(f"--ft-cfg-path {path} x.py")
    from_line = settings(
        "--ft-initial-rank-heartbeat-timeout 600 --ft-rank_heartbeat_timeout=null --ft-rank-section-timeouts "
        "setup:600,step:30.5,save:null --ft-rank-out-of-section-timeout=120 --ft-rank-termination-signal=15 "
        "--ft-safety-factor 4 --ft-param-max_no_progress_cycles 5 x.py"
    )
    assert from_file.monitor == from_line.monitor
    assert (
        from_file.options.ft_max_no_progress_cycles
        == from_line.options.ft_max_no_progress_cycles
        == 5
    )
    assert from_file.monitor.hang.initial_s == 600.0
    assert from_file.monitor.termination_signal == signal.SIGTERM
    limits = from_file.monitor.hang.limits
    assert limits.given == {
        HEARTBEAT: None,
        OUTSIDE: 120.0,
        "setup": 600.0,
        "step": 30.5,
        "save": None,
    }
    assert limits.safety_factor == 4.0
    assert limits.learns


def test_the_command_line_wins_over_ft_cfg_path_and_that_over_config(tmp_path: Path) -> None:
    ft, config = tmp_path / "ft.yaml", tmp_path / "job.yaml"
    ft.write_text("fault_tolerance: {safety_factor: 2, stopped_timeout: 22}")
    config.write_text(
        "nnodes: 1\nft_safety_factor: 3\nft_stopped_timeout: 33\nft_max_no_progress_cycles: 4\n"
    )
    found = settings(f"--config {config} --ft-cfg-path {ft} --ft-safety-factor 1.5 x.py")
    hang = found.monitor.hang
    assert (hang.limits.safety_factor, hang.stopped_s, found.options.ft_max_no_progress_cycles) == (
        1.5,
        22.0,
        4,
    )


def test_nothing_said_limits_nothing_until_it_is_learned() -> None:
    monitor = settings().monitor
    assert monitor.hang.initial_s is None
    assert monitor.hang.limits.given == {}
    assert monitor.hang.limits.learns
    assert monitor.termination_signal == signal.SIGKILL


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("--ft-rank-heartbeat-timeout=soon", "a number of seconds, or null"),
        ("--ft-rank-heartbeat-timeout=-1", "a number of seconds, or null"),
        ("--ft-rank-section-timeouts=step", "a list, name:seconds"),
        ("--ft-rank-section-timeouts=step:1,step:2", "a list, name:seconds"),
        ("--ft-rank-termination-signal=SIGNOTHING", "must be a signal"),
        ("--ft-safety-factor=0.5", "at least 1"),
        ("--ft-timeouts=maybe", "auto, given"),
        ("--ft-max-no-progress-cycles=x", "an integer"),
        ("--ft-cfg-path=/nonexistent", "cannot be read"),
    ],
)
def test_a_wrong_value_is_an_error_that_says_what_to_do(line: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        settings(f"{line} x.py")


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("fault_tolerance: {rank_hartbeat_timeout: 3}", "did you mean rank_heartbeat_timeout"),
        ("fault_tolerance: 3", "must be a table"),
        ("trainer: {}", "has no section"),
        ("fault_tolerance: {rank_section_timeouts: [1]}", "give a list, name:seconds"),
    ],
)
def test_a_wrong_section_is_an_error(tmp_path: Path, text: str, complaint: str) -> None:
    path = tmp_path / "ft.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=complaint):
        settings(f"--ft-cfg-path {path} x.py")


def test_restart_policy_and_infrastructure_ranks_have_the_names_of_both_launchers() -> None:
    assert (
        settings("--ft-restart-policy min-healthy --nnodes 1:2 x.py").restart_policy
        is RestartPolicyName.MIN_HEALTHY
    )
    both = settings("--ft-restart-policy min-healthy --restart-policy any-failed x.py")
    assert both.restart_policy is RestartPolicyName.ANY_FAILED


def test_an_unknown_flag_is_an_error_with_the_nearest_one(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit) as ended:
        values("--ft-rank-hartbeat-timeout=3 x.py")
    assert ended.value.code == 2
    assert "did you mean --ft-rank-heartbeat-timeout?" in capsys.readouterr().err


def test_a_scripts_own_arguments_are_not_ours() -> None:
    assert values("x.py --ft-rank-heartbeat-timeout=3").script_args == (
        "--ft-rank-heartbeat-timeout=3",
    )


# As `ft_launcher --help` of nvidia-resiliency-ext 0.4.1 and 0.7.1 lists them, in some of their spellings. The last
# two are of the release after that.
FT_LAUNCHER_FLAGS = """
--nnodes --nproc-per-node --rdzv-backend --rdzv-endpoint --rdzv-id --rdzv-conf --standalone --max-restarts
--term-timeout --workers-stop-timeout --monitor-interval --start-method --role -m --module --no-python --run-path
--log-dir -r --redirects -t --tee --local-ranks-filter --node-rank --master-addr --master-port --local-addr
--logs-specs --ft-cfg-path --fault-tol-cfg-path --ft-workload-check-interval --ft-initial-rank-heartbeat-timeout
--ft-rank-heartbeat-timeout --ft-node-health-check-interval --ft-safety-factor --ft-rank-termination-signal
--ft-log-level --ft-rank-out-of-section-timeout --ft-rank-section-timeouts --ft-restart-check-interval
--ft-restart-policy --restart-policy --ft-enable-nic-monitor --ft-param-enable-nic-monitor
--ft_param_enable_nic_monitor --ft-pci-topo-file --ft-param-pci-topo-file --ft_param_pci_topo_file
--ft-link-down-path-template --ft-param-link-down-path-template --ft_param_link_down_path_template
--ft-param-safety_factor --ft-param-rank_section_timeouts --ignore-missing-fault-tol-cfg --nproc_per_node
--rdzv_backend --term_timeout --workers_stop_timeout --ft-cfg_path --ft-rank_heartbeat_timeout
--ft-attribution-analysis-backend --ft-attribution-endpoint --ft-attribution-export-url
--ft-attribution-llm-api-key-file --ft-attribution-llm-base-url --ft-attribution-llm-model --ft-attribution-log-level
--ft-attribution-startup-timeout --ft-attribution-stop-action --ft-check-remaining-processes
--ft-checkpoint-iteration-file --ft-cycle-info-dir --ft-cycle-info-job-id --ft-enable-dist-storage-healthcheck
--ft-enable-log-server --ft-enable-nic-healthcheck --ft-gpu-memory-poll-interval --ft-gpu-memory-reclaim-timeout
--ft-gpu-memory-tolerance-mb --ft-install-exception-hook --ft-link-state-path-template --ft-log-aggregator-count
--ft-log-leaf-max-queue-chunks --ft-log-server-graceful-shutdown-timeout --ft-log-server-log-prefix
--ft-log-server-port --ft-max-no-progress-cycles --ft-min-progress-iterations --ft-no-restart-exit-code
--ft-node-health-check-endpoint --ft-numa-bind-strict --ft-nvrx-logfile --ft-per-cycle-applog-prefix --ft-rdzv-impl
--ft-segment --ft-segment-health-check-dir --ft-skip-section-response --ft-storage-health-check-path
--ft-timeout-dump-capture-timeout --ft-timeout-dump-cuda-gdb --ft-timeout-dump-cuda-gdb-command-file
--ft-timeout-dump-cuda-gdb-mode --ft-timeout-dump-enabled --ft-timeout-dump-gdb --ft-timeout-dump-gdb-command-file
--ft-timeout-dump-local-root --ft-timeout-dump-max-capture-bytes --ft-timeout-dump-poll-interval
--ft-timeout-dump-pyspy --ft-timeout-dump-sections --ft-timeout-dump-shutdown-grace --ft-timeout-dump-tools
--ft-timeout-dump-upload-attempts --ft_storage_health_check_path --ft-control-only --ft-cycle-info-end-reports
"""


def test_every_flag_of_ft_launcher_has_a_fate() -> None:
    ours = {flag for option in OPTIONS for flag in option.flags}
    theirs = FT_LAUNCHER_FLAGS.split()
    assert set(theirs) <= ours


def test_how_long_workers_may_take_to_stop_is_said_as_ft_launcher_says_it() -> None:
    found = settings("--workers-stop-timeout 12.5 --term_timeout=600 x.py")
    assert (found.shutdown_timeout_s, found.options.term_timeout) == (12.5, 600.0)
    assert settings("--workers-stop-timeout 12.5 --shutdown-timeout 7 x.py").shutdown_timeout_s == 7
    assert (settings().shutdown_timeout_s, settings().options.term_timeout) == (30, None)
    with pytest.raises(ConfigError, match="--term-timeout='-1' must be a number of seconds"):
        settings("--term-timeout -1 x.py")


def test_the_rarer_options_reach_the_monitor_and_the_node():
    found = settings(
        "--ft-kill-after 3 --ft-suspect-share 0.25 --ft-uninterruptible-timeout 90 "
        "--max-node-failures 4 x.py"
    )
    assert found.monitor.kill_after_s == 3
    assert (found.monitor.hang.soft_share, found.monitor.hang.uninterruptible_s) == (0.25, 90)
    assert found.node.failures_max == 4
    with pytest.raises(ConfigError, match="--ft-suspect-share must be above 0"):
        settings("--ft-suspect-share 2 x.py")


def test_a_file_without_the_section_is_refused_unless_that_is_allowed(tmp_path):
    path = tmp_path / "ft.yaml"
    path.write_text("trainer: {lr: 0.1}")
    with pytest.raises(ConfigError, match="fault_tolerance"):
        settings(f"--ft-cfg-path {path} x.py")
    assert (
        settings(f"--ft-cfg-path {path} --ft-ignore-missing-cfg x.py").monitor == settings().monitor
    )


@pytest.mark.parametrize(("value", "ranks"), [("true", "infrastructure"), ("false", "previous")])
def test_nvidias_switch_for_group_ranks_means_a_value_of_rdzv_conf(value, ranks):
    by_switch = settings(f"--ft-use-infra-group-rank {value} x.py", {"GROUP_RANK": "0"})
    by_value = settings(f"--rdzv-conf ranks={ranks} x.py", {"GROUP_RANK": "0"})
    assert by_switch.node == by_value.node


@pytest.mark.parametrize("text", ["", "# fault_tolerance:\n"])
def test_an_empty_file_of_ft_cfg_path_is_named(
    tmp_path: Path, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "ft.yaml"
    path.write_text(text)
    settings(f"--ft-cfg-path {path} --ft-ignore-missing-cfg x.py")
    assert not caplog.text
    assert settings(f"--ft-cfg-path {path} x.py").monitor == settings().monitor
    assert f"--ft-cfg-path {path} is empty" in caplog.text
