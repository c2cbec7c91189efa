# For Prometheus (`rule_files`). Change the times to what a lost hour costs you.
groups:
  - name: everstep
    rules:
      - alert: EverstepJobStandsStill
        expr: everstep_seconds_since_step > 300
        annotations: {summary: "Job {{ $labels.job_id }} has made no step for 5 minutes: everstep status --job {{ $labels.job_id }}"}
      - alert: EverstepGroupIsAway
        expr: everstep_group_up{group!=""} == 0
        for: 15m
        annotations: {summary: "Group {{ $labels.group }} of job {{ $labels.job_id }} is not training: everstep why {{ $labels.group }} --job {{ $labels.job_id }}"}
      - alert: EverstepConditionIsOpen
        expr: everstep_condition == 1
        for: 5m
        annotations: {summary: "Job {{ $labels.job_id }} has the problem {{ $labels.kind }}: everstep why --job {{ $labels.job_id }}"}
      - alert: EverstepCheckpointIsOld
        expr: everstep_seconds_since_checkpoint > 7200
        annotations: {summary: "Job {{ $labels.job_id }} has written no checkpoint for 2 hours: everstep why --job {{ $labels.job_id }}"}
      # This also fires if the job has no in-memory checkpoint at all.
      - alert: EverstepMemoryCheckpointIsOld
        expr: everstep_job_info{mode="memory-checkpoints"} unless ignoring(mode) everstep_seconds_since_memory_checkpoint < 900
        for: 15m
        annotations: {summary: "Job {{ $labels.job_id }} has no recent in-memory checkpoint: everstep why --job {{ $labels.job_id }}"}
      # Without a lighthouse the others are silent. Of several lighthouses only the leader answers.
      - alert: EverstepLighthouseIsDown
        expr: max(up{job="everstep"}) == 0
        for: 5m
        annotations: {summary: "No lighthouse answers Prometheus, so a failure would stall its jobs."}
