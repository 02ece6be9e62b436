# Alert rules for Prometheus: load them with `rule_files:`. The job that scrapes the nodes is called `hypha`.
# "page" means that somebody has to do something now. docs/operations/troubleshooting.md explains each.
groups:
  - name: hypha
    rules:
      - alert: HyphaNodeDown
        expr: up{job="hypha"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "The other nodes go on. Start it again: with --data, nothing that it acknowledged is lost."
      - alert: HyphaParted
        expr: count by (job) (count by (job, alive) (count_values without (instance, state) ("alive", hypha_members_by_state{state="alive"}))) > 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Nodes see different numbers of members: the network is parted"
          description: "Mend the network. All sides take writes; afterwards the event cluster.healed names what could not both stay."
      - alert: HyphaNotLinked
        expr: hypha_peers_alive - hypha_peers_linked > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} hears {{ $value }} peers by UDP that it does not reach by TCP"
          description: "Open the gossip port for both TCP and UDP between all machines."
      - alert: HyphaNotJoined
        expr: hypha_joined == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has not joined its cluster"
          description: "Its /health and its log give the reason, and so does the log of the node that --join names."
      - alert: HyphaStillCopying
        expr: hypha_copying == 1
        for: 20m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is still copying the cluster's history, and does not vote"
          description: "Stop no other node. If the progress in `hypha members` does not rise, start or remove the absent member."
      - alert: HyphaNearLimit
        expr: hypha_warnings{code="near_limit"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is near a limit"
          description: "As the operator, run `hypha health` for the limit and its remedy, and `hypha usage` for the owners."
      - alert: HyphaAtLimit
        expr: hypha_warnings{code="at_limit"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is at a limit, and refuses clients"
          description: "As the operator, run `hypha health` for the limit and its remedy, and `hypha usage` for the owners."
      - alert: HyphaCallerNearShare
        expr: hypha_warnings{code="near_share"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A caller of {{ $labels.instance }} has almost filled its share of a limit"
          description: "As the operator, run `hypha health` for the limit and its remedy, and `hypha usage` for the owners."
      - alert: HyphaCallerAtShare
        expr: hypha_warnings{code="at_share"} > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} refuses a caller that has filled its share of a limit"
          description: "As the operator, run `hypha health` for the limit and its remedy, and `hypha usage` for the owners."
      - alert: HyphaDiskLow
        expr: hypha_warnings{code="disk_low"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is almost full"
          description: "Free some space, or delete data."
      - alert: HyphaHistoryShortened
        expr: hypha_warnings{code="history_shortened"} > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} drops old events for lack of disk space"
          description: "Free some space, or accept that with a lower --history-bytes."
      - alert: HyphaMachineChanged
        expr: max by (job, instance) (hypha_warnings{code=~"address_lost|peer_unreachable|system_time"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot follow a change of an address or of the system time"
          description: "As the operator, run `hypha health` for the change and its remedy."
      - alert: HyphaMemoryFillingUp
        expr: predict_linear(hypha_documents_bytes[1h], 4 * 3600) > hypha_documents_bytes_limit and hypha_documents_bytes > hypha_documents_bytes_limit / 4
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} will reach --documents-bytes within four hours at this rate"
          description: "All nodes then refuse writes. Run `hypha usage` for the owners, and delete data or raise the limit."
      - alert: HyphaDiskFillingUp
        expr: predict_linear(hypha_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within four hours at this rate"
          description: "The node drops old events, and then refuses writes. Enlarge the disk, or find out what fills it."
      - alert: HyphaNotVoter
        expr: hypha_warnings{code="not_voter"} > 0 and on (job, instance) hypha_disk_busy_seconds
        for: 20m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has a disk, but does not count toward majorities"
          description: "`hypha health` gives the reason."
      - alert: HyphaNoMajority
        expr: hypha_warnings{code="no_majority"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} reaches no majority, so strict requests fail there"
          description: "Start the absent members, or repair the network."
      - alert: HyphaCertificateExpiring
        expr: hypha_warnings{code="certificate_expiring"} > 0
        labels: {severity: ticket}
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires within two weeks"
          description: "Replace the files of --tls-cert and --tls-key."
      - alert: HyphaDiskFull
        expr: hypha_journal_has_room == 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} takes no writes: its disk is full"
          description: "Make room. It goes on by itself."
      - alert: HyphaDiskHangs
        expr: hypha_disk_busy_seconds > 5
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} has not answered for {{ $value }} s"
          description: "Writes wait for it. Look at the disk; clients may use another node meanwhile."
      - alert: HyphaPeerBehind
        expr: hypha_peer_unread_entries > 10000 and deriv(hypha_peer_unread_entries[5m]) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.peer }} does not keep up with {{ $labels.instance }}"
          description: "Look at its processor, its disk and the network between them."
      - alert: HyphaErrors
        expr: sum by (instance) (rate(hypha_http_requests_total{code="5xx"}[5m])) > 0.01 * sum by (instance) (rate(hypha_http_requests_total[5m]))
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} answers more than one request in a hundred with 5xx"
          description: "The label `route` tells which. The answers say why, and the log does."
      - alert: HyphaSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(hypha_loop_turn_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "One turn in a hundred of {{ $labels.instance }} takes longer than 0.1 s, and all clients wait for it"
          description: "Move clients to other nodes, or give it a faster processor."
      - alert: HyphaClockWrong
        expr: abs(hypha_clock_behind_peers_seconds) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value }} s behind its peers"
          description: "Let NTP set it."
      - alert: HyphaReadersLose
        expr: increase(hypha_subscriber_dropped_total[10m]) + increase(hypha_resume_gaps_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Clients of {{ $labels.instance }} missed events"
          description: "They read too slowly, or came back after the events were gone: see --log-bytes and --log-age."
      - alert: HyphaDeadLetters
        expr: increase(hypha_group_dead_letters_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Consumers failed too often with {{ $value }} events"
          description: "The events and the reasons are on the topics `hypha.dead_letters.>`."
      - alert: HyphaExecutionsFail
        expr: increase(hypha_executions_failed_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} executions have failed"
          description: "`GET /api/executions?status=failed` gives the reasons."
      - alert: HyphaExecutionsPaused
        # The gauge alone would include the pauses that clients have requested.
        expr: max by (job) (hypha_executions{status="paused"}) > 0 and sum by (job) (increase(hypha_executions_paused_total[1d])) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Executions have paused on a bug"
          description: "`GET /api/executions?status=paused` lists them, and the `failure` of each has the traceback."
      - alert: HyphaExecutionsStuck
        expr: time() - (hypha_steps_waiting_since_seconds > 0) > 900 or time() - (hypha_executions_idle_since_seconds > 0) > 86400
        labels: {severity: ticket}
        annotations:
          summary: "A step has had no agent for 15 minutes, or an execution has not changed for a day"
          description: "In `GET /api/executions/ID`, `waiting` gives the reason."
      - alert: HyphaAgentGone
        # Every node reports it. One that is cut off cannot see the agent, so all of them must agree.
        expr: count by (job, agent) (hypha_agent_gone_since_seconds) == on (job) group_left count by (job) (hypha_agents_gone)
        labels: {severity: ticket}
        annotations:
          summary: "The agent {{ $labels.agent }} has had no connection and sent no heartbeat for five minutes"
          description: "Start it again, or retire it with `hypha agent retire AGENT`."
      - alert: HyphaReportThis
        expr: increase(hypha_state_mismatches_total[1h]) + increase(hypha_log_forks_total[1h]) + increase(hypha_bad_frames_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} found a difference that should not be"
          description: "Unless a running machine was cloned, a loss was accepted or a forgotten node has returned, this is a bug: please report it with the log."
