extension Presence {
    package func writeMetrics(into out: inout MetricsWriter) {
        out.gauge("presence_sessions", "Local sessions announced to peers.", namedCount)
        out.gauge("presence_remote_sessions", "Sessions announced by peers.", remoteCount)
        out.gauge(
            "presence_lingering_sessions", "Sessions still listed although their node has restarted.", lingeringCount)
        out.counter("presence_rosters_total", "Session lists received from peers.", counters.rosters)
        out.counter("presence_lingered_total", "Sessions whose node died, left or restarted.", counters.lingered)
        out.counter("presence_refused_total", "Sessions of peers ignored at the limit.", counters.refused)
    }
}
