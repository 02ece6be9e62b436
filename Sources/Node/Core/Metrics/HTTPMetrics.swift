import Engine

/// Answers to requests, by what they were about, how they went, and how long they took.
///
/// A request counts from the beginning of the turn of the event loop that brought the whole of it, to the end of the turn
/// in which its answer was given to the system: all that its client can have waited for here, what else those turns did
/// included. So no clock is read for a request, and one answered in the turn that brought it costs an addition.
package struct HTTPMetrics: Sendable {
    private static let classes = ["1xx", "2xx", "3xx", "4xx", "5xx"]

    /// What requests are about: the values of the label `route`. The transport names them by their index here; 0 is for
    /// requests that were refused before they reached a route.
    private let labels: [String]
    /// For each label, how many answers of each class.
    private var answers: [UInt64]
    private var times: [Histogram]
    /// Answered in the turn that brought them, which is not over.
    private var prompt: [UInt64]
    private var promptCount = 0
    /// Answered in this turn, and brought by earlier ones.
    private var late: [(label: Int, since: UInt64, count: UInt64)] = []

    /// Nothing answered yet.
    package init(labels: [String] = []) {
        self.labels = labels
        answers = Array(repeating: 0, count: labels.count * 5)
        times = Array(repeating: Histogram(.seconds), count: labels.count)
        prompt = Array(repeating: 0, count: labels.count)
    }

    /// Requests were answered. `since` is when the turn began that brought them, `turn` when this one did, in
    /// microseconds.
    package mutating func answered(_ label: Int, status: UInt16, since: UInt64, turn: UInt64, count: UInt64 = 1) {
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

    /// The turn is over, and what was answered in it has been given to the system: `now` in microseconds of the same
    /// clock, `took` since the turn began.
    package mutating func turnEnded(now: UInt64, took: UInt64) {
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

    /// Adds what was counted elsewhere, under the same labels.
    mutating func add(_ other: HTTPMetrics) {
        guard !labels.isEmpty else { return self = other }
        for index in other.answers.indices { answers[index] &+= other.answers[index] }
        for index in other.times.indices { times[index].add(other.times[index]) }
    }

    /// Routes that were never asked for are left out.
    package func writeMetrics(into out: inout MetricsWriter) {
        out.family("http_requests_total", .counter, "Requests answered.")
        for (index, label) in labels.enumerated() {
            for (rank, code) in Self.classes.enumerated() {
                let count = answers[index * 5 + rank]
                if count > 0 { out.sample(["route": label, "code": code], Int(count)) }
            }
        }
        out.family("http_request_seconds", .histogram, "From a whole request to its answer given to the system.")
        for (index, label) in labels.enumerated() {
            let time = times[index]
            if time.count > 0 { out.sample(["route": label], time) }
        }
    }
}
