import Engine

/// Response counts by route and status class, and response latency.
///
/// Latency runs from the start of the event loop iteration (*turn*) in which the request was fully received to the end
/// of the one in which its response was written to the socket. That is the client's whole wait at this node, including
/// other work in those turns. No clock is read per request.
struct HTTPMetrics: Sendable {
    private static let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"]

    /// The values of the label `route`, which the transport refers to by index. Index 0 is for requests that were
    /// refused before they reached a route.
    private let labels: [String]
    /// For each label, the number of responses in each status class.
    private var answers: [UInt64]
    private var times: [Histogram]
    /// The responses of the current turn.
    private var recent: [(label: Int, since: UInt64, count: UInt64)] = []

    init(labels: [String] = []) {
        self.labels = labels
        answers = Array(repeating: 0, count: labels.count * 5)
        times = Array(repeating: Histogram(.seconds), count: labels.count)
    }

    /// Records responses. `since` is the start of the turn that received the requests, in microseconds.
    mutating func answered(_ label: Int, status: UInt16, since: UInt64, count: UInt64 = 1) {
        let index = label < labels.count ? label : 0
        let rank = status < 200 ? 0 : status < 300 ? 1 : status < 400 ? 2 : status < 500 ? 3 : 4
        answers[index * 5 + rank] &+= count
        recent.append((index, since, count))
    }

    /// Records latencies once the turn's responses are written. `now` is in microseconds of the same clock.
    mutating func turnEnded(now: UInt64) {
        while let (label, since, count) = recent.popLast() { times[label].observe(now &- since, times: count) }
    }

    /// Writes the metrics, omitting routes that have had no requests.
    func writeMetrics(into out: inout MetricsWriter) {
        out.family("http_requests_total", .counter, "HTTP responses sent.")
        for (index, label) in labels.enumerated() {
            for (rank, code) in Self.classes.enumerated() {
                let count = answers[index * 5 + rank]
                if count > 0 { out.sample(["route": label, "code": code], Int(count)) }
            }
        }
        out.family(
            "http_request_seconds", .histogram, "Time from receiving a complete request to writing its response.")
        for (index, label) in labels.enumerated() {
            let time = times[index]
            if time.count > 0 { out.sample(["route": label], time) }
        }
    }
}
