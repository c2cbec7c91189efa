# For Prometheus (`rule_files`). Change the times to what a lost hour costs you.
groups:
  - name: everstep
    rules:
      - alert: EverstepJobStandsStill
        expr: everstep_seconds_since_step > 300 and everstep_groups_wanted > 0
        annotations: {summary: "Job {{ $labels.job_id }} has made no step for 5 minutes: everstep status --job {{ $labels.job_id }}"}
      - alert: EverstepGroupIsAway
        expr: everstep_group_up == 0
        for: 15m
        annotations: {summary: "Group {{ $labels.group }} of job {{ $labels.job_id }} is not training: everstep why {{ $labels.group }} --job {{ $labels.job_id }}"}
      # Without a lighthouse the other two are silent. Of several lighthouses only the leader answers.
      - alert: EverstepLighthouseIsDown
        expr: max(up{job="everstep"}) == 0
        for: 5m
        annotations: {summary: "No lighthouse answers Prometheus, so a failure would stall its jobs."}
