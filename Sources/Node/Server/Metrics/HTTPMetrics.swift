import Engine

/// Response counts by route and status class, and response latency.
///
/// Latency runs from the start of the event loop iteration (*turn*) in which the request was fully received to the end
/// of the one in which its response was written to the socket. That is the client's whole wait at this node, including
/// other work in those turns. No clock is read per request, and a response in the same turn costs one addition.
struct HTTPMetrics: Sendable {
    private static let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"]

    /// The values of the label `route`, which the transport refers to by index. Index 0 is for requests that were
    /// refused before they reached a route.
    private let labels: [String]
    /// For each label, the number of responses in each status class.
    private var answers: [UInt64]
    private var times: [Histogram]
    /// Responses in the current turn to requests from the same turn.
    private var prompt: [UInt64]
    private var promptCount = 0
    /// Responses in the current turn to requests from earlier turns.
    private var late: [(label: Int, since: UInt64, count: UInt64)] = []

    init(labels: [String] = []) {
        self.labels = labels
        answers = Array(repeating: 0, count: labels.count * 5)
        times = Array(repeating: Histogram(.seconds), count: labels.count)
        prompt = Array(repeating: 0, count: labels.count)
    }

    /// Records responses. `since` is the start of the turn that received the requests, and `turn` the start of the
    /// current one, in microseconds.
    mutating func answered(_ label: Int, status: UInt16, since: UInt64, turn: UInt64, count: UInt64 = 1) {
        let index = label < labels.count ? label : 0
        let rank = status < 200 ? 0 : status < 300 ? 1 : status < 400 ? 2 : status < 500 ? 3 : 4
        answers[index * 5 + rank] &+= count
        if since == turn {
            prompt[index] &+= count
            promptCount += 1
        } else {
            late.append((index, since, count))
        }
    }

    /// Records latencies once the turn's responses are written. `now` is in microseconds of the same clock, and `took`
    /// is the duration of the turn.
    mutating func turnEnded(now: UInt64, took: UInt64) {
        if promptCount > 0 {
            promptCount = 0
            for index in prompt.indices where prompt[index] > 0 {
                times[index].observe(took, times: prompt[index])
                prompt[index] = 0
            }
        }
        guard !late.isEmpty else { return }
        for answer in late { times[answer.label].observe(now &- answer.since, times: answer.count) }
        late.removeAll(keepingCapacity: late.capacity <= 4_096)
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
