# promtool test rules alerts.test.yml: each alert fires when it should, and none in a healthy cluster.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster of three
    interval: 1m
    input_series:
      - {series: 'up{job="hypha", instance="a"}', values: '1x30'}
      - {series: 'hypha_members_by_state{job="hypha", instance="a", state="alive"}', values: '3x30'}
      - {series: 'hypha_members_by_state{job="hypha", instance="b", state="alive"}', values: '3x30'}
      - {series: 'hypha_members_by_state{job="hypha", instance="b", state="dead"}', values: '0x30'}
      - {series: 'hypha_peers_alive{job="hypha", instance="a"}', values: '2x30'}
      - {series: 'hypha_peers_linked{job="hypha", instance="a"}', values: '2x30'}
      - {series: 'hypha_joined{job="hypha", instance="a"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="near_limit"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="at_limit"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="near_share"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="at_share"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="disk_low"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="not_voter"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="no_majority"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="certificate_expiring"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="without-a-disk", code="not_voter"}', values: '1x30'}
      - {series: 'hypha_copying{job="hypha", instance="a"}', values: '0x5 1x10 0x15'}
      - {series: 'hypha_steps_waiting_since_seconds{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_journal_has_room{job="hypha", instance="a"}', values: '1x30'}
      - {series: 'hypha_disk_busy_seconds{job="hypha", instance="a"}', values: '0.01x30'}
      - {series: 'hypha_peer_unread_entries{job="hypha", instance="a", peer="b"}', values: '0 500 20 300x27'}
      - {series: 'hypha_http_requests_total{job="hypha", instance="a", route="events", code="2xx"}', values: '0+6000x30'}
      - {series: 'hypha_http_requests_total{job="hypha", instance="a", route="events", code="5xx"}', values: '0+6x30'}
      - {series: 'hypha_loop_turn_seconds_bucket{job="hypha", instance="a", le="0.001024"}', values: '0+60000x30'}
      - {series: 'hypha_loop_turn_seconds_bucket{job="hypha", instance="a", le="+Inf"}', values: '0+60000x30'}
      - {series: 'hypha_clock_behind_peers_seconds{job="hypha", instance="a"}', values: '-0.02x30'}
      - {series: 'hypha_subscriber_dropped_total{job="hypha", instance="a"}', values: '1x30'}
      - {series: 'hypha_resume_gaps_total{job="hypha", instance="a"}', values: '4x30'}
      - {series: 'hypha_group_dead_letters_total{job="hypha", instance="a"}', values: '2x30'}
      - {series: 'hypha_state_mismatches_total{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_log_forks_total{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_bad_frames_total{job="hypha", instance="a"}', values: '0x30'}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 25m, exp_samples: [{labels: '{}', value: 0}]}
  - name: everything that can go wrong
    interval: 1m
    input_series:
      - {series: 'up{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_members_by_state{job="hypha", instance="a", state="alive"}', values: '2x30'}
      - {series: 'hypha_members_by_state{job="hypha", instance="b", state="alive"}', values: '1x30'}
      - {series: 'hypha_peers_alive{job="hypha", instance="a"}', values: '2x30'}
      - {series: 'hypha_peers_linked{job="hypha", instance="a"}', values: '1x30'}
      - {series: 'hypha_joined{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="near_limit"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="at_limit"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="near_share"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="at_share"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="disk_low"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="not_voter"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="no_majority"}', values: '1x30'}
      - {series: 'hypha_warnings{job="hypha", instance="a", code="certificate_expiring"}', values: '1x30'}
      - {series: 'hypha_copying{job="hypha", instance="a"}', values: '1x30'}
      - {series: 'hypha_journal_has_room{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_disk_busy_seconds{job="hypha", instance="a"}', values: '6x30'}
      - {series: 'hypha_peer_unread_entries{job="hypha", instance="a", peer="b"}', values: '9000+1000x30'}
      - {series: 'hypha_http_requests_total{job="hypha", instance="a", route="events", code="2xx"}', values: '0+6000x30'}
      - {series: 'hypha_http_requests_total{job="hypha", instance="a", route="events", code="5xx"}', values: '0+120x30'}
      - {series: 'hypha_loop_turn_seconds_bucket{job="hypha", instance="a", le="0.131072"}', values: '0+900x30'}
      - {series: 'hypha_loop_turn_seconds_bucket{job="hypha", instance="a", le="0.262144"}', values: '0+1000x30'}
      - {series: 'hypha_loop_turn_seconds_bucket{job="hypha", instance="a", le="+Inf"}', values: '0+1000x30'}
      - {series: 'hypha_clock_behind_peers_seconds{job="hypha", instance="a"}', values: '-3x30'}
      - {series: 'hypha_subscriber_dropped_total{job="hypha", instance="a"}', values: '0+1x30'}
      - {series: 'hypha_resume_gaps_total{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_group_dead_letters_total{job="hypha", instance="a"}', values: '0+1x30'}
      - {series: 'hypha_executions_failed_total{job="hypha", instance="a"}', values: '0+1x30'}
      - {series: 'hypha_executions_paused_total{job="hypha", instance="a"}', values: '0x5 1x25'}
      - {series: 'hypha_executions{job="hypha", instance="a", status="paused"}', values: '0x5 1x25'}
      - {series: 'hypha_steps_waiting_since_seconds{job="hypha", instance="a"}', values: '60x30'}
      - {series: 'hypha_agents_gone{job="hypha", instance="a"}', values: '2x30'}
      - {series: 'hypha_agents_gone{job="hypha", instance="b"}', values: '1x30'}
      - {series: 'hypha_agent_gone_since_seconds{job="hypha", instance="a", agent="ada"}', values: '60x30'}
      - {series: 'hypha_agent_gone_since_seconds{job="hypha", instance="b", agent="ada"}', values: '60x30'}
      - {series: 'hypha_agent_gone_since_seconds{job="hypha", instance="a", agent="behind-a-partition"}', values: '60x30'}
      - {series: 'hypha_state_mismatches_total{job="hypha", instance="a"}', values: '0x20 1x10'}
      - {series: 'hypha_log_forks_total{job="hypha", instance="a"}', values: '0x30'}
      - {series: 'hypha_bad_frames_total{job="hypha", instance="a"}', values: '0x30'}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="HyphaNodeDown"}', value: 1}
          - {labels: '{alertname="HyphaParted"}', value: 1}
          - {labels: '{alertname="HyphaNotLinked"}', value: 1}
          - {labels: '{alertname="HyphaNotJoined"}', value: 1}
          - {labels: '{alertname="HyphaStillCopying"}', value: 1}
          - {labels: '{alertname="HyphaNearLimit"}', value: 1}
          - {labels: '{alertname="HyphaAtLimit"}', value: 1}
          - {labels: '{alertname="HyphaCallerNearShare"}', value: 1}
          - {labels: '{alertname="HyphaCallerAtShare"}', value: 1}
          - {labels: '{alertname="HyphaDiskLow"}', value: 1}
          - {labels: '{alertname="HyphaNotVoter"}', value: 1}
          - {labels: '{alertname="HyphaNoMajority"}', value: 1}
          - {labels: '{alertname="HyphaCertificateExpiring"}', value: 1}
          - {labels: '{alertname="HyphaDiskFull"}', value: 1}
          - {labels: '{alertname="HyphaDiskHangs"}', value: 1}
          - {labels: '{alertname="HyphaPeerBehind"}', value: 1}
          - {labels: '{alertname="HyphaErrors"}', value: 1}
          - {labels: '{alertname="HyphaSlow"}', value: 1}
          - {labels: '{alertname="HyphaClockWrong"}', value: 1}
          - {labels: '{alertname="HyphaReadersLose"}', value: 1}
          - {labels: '{alertname="HyphaDeadLetters"}', value: 1}
          - {labels: '{alertname="HyphaExecutionsFail"}', value: 1}
          - {labels: '{alertname="HyphaExecutionsPaused"}', value: 1}
          - {labels: '{alertname="HyphaExecutionsStuck"}', value: 1}
          - {labels: '{alertname="HyphaAgentGone"}', value: 1}
          - {labels: '{alertname="HyphaReportThis"}', value: 1}
