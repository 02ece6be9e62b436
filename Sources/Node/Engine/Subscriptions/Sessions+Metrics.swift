extension Sessions {
    package func writeMetrics(_ counters: NodeCounters, into out: inout MetricsWriter) {
        out.gauge("sessions", "Open subscriber sessions.", count)
        out.family("sessions_by_form", .gauge, "Open subscriber sessions, by delivery format.")
        out.sample(["form": "websocket"], count(of: .webSocket))
        out.sample(["form": "stream"], count(of: .eventStream))
        out.sample(["form": "adapter"], count(of: .adapterStream))
        out.gauge("sessions_resuming", "Sessions that are replaying missed events.", resuming.count)
        out.gauge("channels", "Distinct subscriptions.", channelCount)
        out.gauge("filters", "Filters of all subscriptions.", filterCount)
        out.counter("broadcasts_total", "Events broadcast to channels of subscribers.", counters.delivered)
        out.counter("resumes_total", "Times a client resumed from a cursor.", counters.resumes)
        out.counter("resume_events_total", "Events replayed to resuming clients.", counters.replayed)
        out.counter(
            "resume_gaps_total", "Resumes that missed events because they were no longer retained.", counters.gaps)
        out.counter(
            "subscriber_overruns_total", "Subscribers that read too slowly and were sent a cursor to resume from.",
            counters.overrun)
        out.counter(
            "deliveries_deferred_total",
            "Times subscribers had to continue from the log because delivery reached its work limit.",
            counters.deferredDeliveries)
    }
}
