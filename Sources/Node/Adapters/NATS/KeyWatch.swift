import CRDT
import Engine
import JSON
import Kit

/// A watcher of a bucket, as clients of NATS build it on an ordered consumer (NATS ADR-8 and ADR-17): the values that are there, then each
/// change. It lasts as long as its client listens.
struct KeyWatch {
    /// How long a client may take from the answer on until it listens, and how often that is looked at.
    private static let timeoutMs = 5_000
    private static let lookMs = 10

    let bucket: String
    /// A subject with wildcards, behind `$KV.BUCKET.`.
    let pattern: AddressPattern
    let name: String
    let config: JSONValue

    private var inbox: String { config["deliver_subject"]?.string ?? "" }
    /// The client wants to hear so often that this goes on.
    private var heartbeatMs: Int {
        let wanted = (config["idle_heartbeat"]?.plain).flatMap { Int($0) } ?? 0
        return wanted > 0 ? min(max(wanted / 1_000_000, 100), 5_000) : 5_000
    }

    /// `filter` is a whole subject. A name of ours says what is watched, as clients ask about that.
    init(_ bucket: String, name: String?, config: JSONValue) {
        let filter = config["filter_subject"]?.string ?? config["filter_subjects"]?.elements?.first?.string ?? ""
        let prefix = "$KV.\(bucket)."
        let keys = filter.hasPrefix(prefix) ? String(filter.dropFirst(prefix.count)) : ">"
        self.init(bucket, keys: keys, name: name ?? Base64URL.encode(Array(keys.utf8)), config)
    }

    init(_ bucket: String, named name: String) {
        self.init(bucket, keys: String(base64: name) ?? ">", name: name, [:])
    }

    private init(_ bucket: String, keys: String, name: String, _ config: JSONValue) {
        (self.bucket, self.name, self.config) = (bucket, name, config)
        pattern = AddressPattern(Array(keys.utf8)) ?? AddressPattern([.tail])
    }

    // MARK: - Answers

    /// Answers with what the consumer is, and how many keys wait for its client.
    func describe(_ type: String, then: @escaping @Sendable ([String]) -> ExchangeStep?) -> ExchangeStep {
        keys { keys in
            let none: JSONValue = ["consumer_seq": .number(0), "stream_seq": .number(0)]
            let answer: JSONValue = [
                "type": .string(type), "stream_name": .string("KV_\(bucket)"), "name": .string(name), "config": config,
                "created": "2026-01-01T00:00:00Z", "delivered": none, "ack_floor": none, "num_ack_pending": .number(0),
                "num_redelivered": .number(0), "num_waiting": .number(0), "num_pending": .number(keys.count),
            ]
            guard let next = then(keys) else { return .end(answer) }
            return .send(answer) { next }
        }
    }

    private func keys(
        _ found: [String] = [], cursor: String? = nil, then: @escaping @Sendable ([String]) -> ExchangeStep
    ) -> ExchangeStep {
        .ask(.get(URLText("/api/context/\(bucket)?values=false&limit=1000").adding("cursor", cursor))) { answer in
            let names = (answer.body.elements ?? []).compactMap { $0["key"]?.string }
            let all = found + names.filter { pattern.matches(Array($0.utf8).span.bytes) }
            return answer.cursor.map { keys(all, cursor: $0, then: then) } ?? then(all)
        }
    }

    // MARK: - Messages

    /// What the client has had: how many messages, the revision of the last one, and the last one of each key.
    private struct Progress {
        var count = 0
        var revision: UInt64 = 0
        var known: [String: UInt64] = [:]
    }

    func begin(_ type: String) -> ExchangeStep {
        // What changes from here on is heard.
        listen(milliseconds: 0) { _ in describe(type) { send($0) } }
    }

    /// Sends the values that are there once the client listens.
    private func send(_ keys: [String], waitedMs: Int = 0) -> ExchangeStep {
        .hasSubscribers(inbox) { hasSubscribers in
            guard hasSubscribers else {
                guard waitedMs < Self.timeoutMs else { return .silence }
                return .pause(milliseconds: Self.lookMs) { send(keys, waitedMs: waitedMs + Self.lookMs) }
            }
            return send(keys[...], Progress())
        }
    }

    private func listen(
        milliseconds: Int, then: @escaping @Sendable ([UInt8]?) -> ExchangeStep
    ) -> ExchangeStep { .listen(SystemTopic.contextPrefix + bucket, milliseconds: milliseconds, then: then) }

    private func follow(_ progress: Progress) -> ExchangeStep {
        listen(milliseconds: heartbeatMs) { event in
            if let event {
                let key = (try? JSONValue(event))?["key"]?.string ?? ""
                guard pattern.matches(Array(key.utf8).span.bytes) else { return follow(progress) }
                return send([key], progress)
            }
            return .hasSubscribers(inbox) { hasSubscribers in
                guard hasSubscribers else { return .silence }
                let headers =
                    "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: \(progress.count)\r\n"
                    + "Nats-Last-Stream: \(progress.revision)\r\n\r\n"
                let beat = ExchangeStep.Publication(subject: inbox, headers: headers, payload: [])
                return .publish(beat) { follow(progress) }
            }
        }
    }

    /// Sends the current values of keys, and then follows the changes.
    private func send(_ keys: ArraySlice<String>, _ progress: Progress) -> ExchangeStep {
        guard let key = keys.first else { return follow(progress) }
        return .ask(.get("/api/context/\(bucket)/\(key)")) { answer in
            let isGone = answer.status == 404
            let revision = isGone ? progress.revision + 1 : KeyValue.revision(answer.tag)
            var progress = progress
            // Two changes that follow each other may be read at once.
            guard progress.known.updateValue(isGone ? 0 : revision, forKey: key) != (isGone ? 0 : revision) else {
                return send(keys.dropFirst(), progress)
            }
            (progress.count, progress.revision) = (progress.count + 1, revision)
            // The consumer's name, one delivery, both sequences, the time in nanoseconds, and what waits.
            let reply =
                "$JS.ACK.KV_\(bucket).\(name).1.\(progress.revision).\(progress.count).\(progress.revision >> 12)000000."
                + "\(keys.count - 1)"
            let wantsValue = config["headers_only"] != .bool(true)
            let message = ExchangeStep.Publication(
                subject: inbox, reply: reply, shown: "$KV.\(bucket).\(key)",
                headers: isGone ? "NATS/1.0\r\nKV-Operation: DEL\r\n\r\n" : "",
                payload: wantsValue && !isGone ? KeyValue.payload(answer.body["value"] ?? .null) : [])
            return .publish(message) { [progress] in send(keys.dropFirst(), progress) }
        }
    }
}
