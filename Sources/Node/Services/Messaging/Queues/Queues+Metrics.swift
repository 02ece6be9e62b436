import Engine

extension Queues {
    package func measure(into out: inout MetricsWriter) {
        var sum = counters.past
        var (held, inFlight, waiting, recent) = (0, 0, 0, 0)
        for group in table.groups.values {
            sum.add(group.decider.counters)
            held += group.consumers.deliveries.count
            inFlight += group.decider.inFlight
            waiting += group.decider.items.count - group.decider.inFlight
            recent += group.consumers.recent.count
        }
        out.gauge("groups", "Queue groups.", table.groups.count)
        out.counter(
            "groups_ignored_total", "Times a group was ignored because of the limit of groups.", counters.ignored)
        out.gauge("group_waiting", "Events coordinated by this node that are waiting for a consumer.", waiting)
        out.gauge(
            "group_in_flight", "Events coordinated by this node that are delivered and not acknowledged.", inFlight)
        out.gauge("group_held", "Unacknowledged events held by this node's consumers.", held)
        out.gauge("group_recent_acks", "Acknowledgements remembered for new links and coordinators.", recent)
        out.counter("group_delivered_total", "Events delivered to consumers.", sum.delivered)
        out.counter("group_redelivered_total", "Deliveries of events that had been delivered before.", sum.redelivered)
        out.counter("group_acked_total", "Events acknowledged.", sum.acked)
        out.counter("group_returned_total", "Events returned by consumers without an acknowledgement.", sum.nacked)
        out.counter("group_missed_total", "Ack deadlines missed.", sum.missedDeadlines)
        out.counter(
            "group_bounced_total", "Events returned because a peer's consumer was at its in-flight limit.", sum.rejected
        )
        out.counter("group_takeovers_total", "Events taken over from a node that is gone.", sum.takenOver)
        out.counter(
            "group_dead_letters_total", "Events that used up their attempts and became dead letters.", sum.deadLettered)
        out.counter("group_frames_total", "Queue group frames received from peers.", counters.frames)
        out.counter("group_frames_malformed_total", "Malformed queue group frames.", counters.malformed)
        out.counter("group_scanned_total", "Log entries rescanned for undelivered events.", counters.scanned)
        out.counter("group_paged_total", "Events of backlogs that were read from an archive.", counters.pagedEvents)
        out.gauge(
            "group_backlogs_unavailable", "Groups with a backlog that no reachable node can provide.",
            table.groups.values.count { $0.paging?.stage == .unavailable })
        out.counter("group_progress_writes_total", "Writes of a group's progress.", counters.progressWrites)
        out.counter("group_progress_bytes_total", "Bytes written for groups' progress.", counters.progressBytes)
    }
}
