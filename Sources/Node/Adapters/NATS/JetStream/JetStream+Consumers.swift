import CRDT
import JSON
import Kit

/// A client's position in a bucket. Clients build `watch`, `keys` and `history` on these (NATS ADR-17).
///
/// A consumer belongs to one connection, and has no acknowledgements. After a reconnect, the client creates another that
/// starts after the last sequence number it has received.
struct Consumer: Sendable {
    /// Distinguishes consumers that reuse a name.
    var number = 0
    let config: JSONValue
    let patterns: [String]
    /// Identifies the bucket, in case it is deleted and created again.
    var bucketCreatedMs: UInt64 = 0
    /// The last sequence number that was delivered or skipped.
    var after = 0
    /// See `RevisionQuery.latestThrough`.
    var latestThrough = 0
    var deliveredCount = 0
    /// When it was last used, on the clock of `APIResponse.atMs`.
    var usedMs: UInt64 = 0

    var hasValues: Bool { config["headers_only"] != .bool(true) }

    func milliseconds(_ setting: String) -> UInt64? { BucketConfig.milliseconds(config[setting]?.wholeNumber ?? 0) }
}

/// The consumers of one connection, by stream and name.
private struct Consumers: Sendable {
    static let maximumCount = 10_000, maximumConfigBytes = 4_096

    var all: [Name: Consumer] = [:]
    var created = 0
}

/// A request for messages. A push consumer is served as one pull without a limit.
private struct Pull: Sendable {
    let name: String
    let inbox: String
    var number: Int?
    var messages = Int.max, bytes: Int?
    var expiresMs: UInt64?, heartbeatMs: UInt64?
    var waits = true, isPush = false
    /// When the pull started, and when it last sent something.
    var startMs: UInt64?, sentMs: UInt64 = 0

    var pending: [(name: String, value: String)] {
        [("Nats-Pending-Messages", "\(messages)"), ("Nats-Pending-Bytes", "\(bytes ?? 0)")]
    }
}

extension JetStream {
    /// The longest wait for new revisions, after which a pull checks that it is still wanted.
    private static let pollMs: UInt64 = 5_000
    /// How long a consumer may go without a subscriber or a pull, by default.
    private static let inactiveMs: UInt64 = 5_000

    private func update(_ change: @escaping @Sendable (inout Consumers, _ nowMs: UInt64) -> ExchangeStep)
        -> ExchangeStep
    {
        .update { shared, nowMs in
            var consumers = shared.take() as? Consumers ?? Consumers()
            defer { shared = consumers }
            return change(&consumers, nowMs)
        }
    }

    private func key(_ name: String) -> Name { Name("\(bucket).\(name)") }

    private func query(_ consumer: Consumer, max: Int) -> URLText {
        revisionsURL.adding("keys", consumer.patterns.joined(separator: ",")).adding("after", "\(consumer.after)")
            .adding("latest_through", "\(consumer.latestThrough)").adding("max", "\(max)").adding(
                "values", "\(consumer.hasValues)")
    }

    // MARK: - Creating and deleting

    func createConsumer(_ body: JSONValue, named name: String?, _ reply: String) throws(JetStreamError) -> ExchangeStep
    {
        // The settings in the second line concern acknowledgements, storage and pacing, and never take effect here.
        let config = try (body["config"] ?? [:]).settings(
            [
                "name", "description", "metadata", "deliver_policy", "opt_start_seq", "filter_subject",
                "filter_subjects",
                "headers_only", "deliver_subject", "idle_heartbeat", "inactive_threshold",
            ] + [
                "ack_wait", "max_deliver", "max_ack_pending", "num_replicas", "mem_storage", "flow_control", "direct",
            ],
            fixed: ["ack_policy": "none", "replay_policy": "instant"], errorNumber: 10_012)
        guard config.encoded().count <= Consumers.maximumConfigBytes else {
            throw JetStreamError(
                400, 10_012, "a consumer's configuration may have \(Consumers.maximumConfigBytes) bytes")
        }
        let policy = config["deliver_policy"]?.plain ?? "all"
        guard ["all", "new", "last", "last_per_subject", "by_start_sequence"].contains(policy) else {
            throw JetStreamError(400, 10_012, "deliver_policy \(policy.shown) is not supported; use by_start_sequence")
        }
        let filters = config["filter_subjects"]?.elements ?? [config["filter_subject"] ?? ">"]
        let defaults: JSONValue = ["deliver_policy": "all", "ack_policy": "none", "replay_policy": "instant"]
        let blank = Consumer(
            config: defaults.merging(config),
            patterns: try filters.map { (filter) throws(JetStreamError) in try keys(filter.plain) })
        let name = name ?? config["name"]?.string
        guard name.map({ $0.utf8.count <= 255 && !$0.contains(".") }) ?? true else {
            throw .badRequest("invalid consumer name")
        }
        return ask(.get(query(blank, max: 1).adding("last", "true"))) { body in
            let page = (try? RevisionPage(json: body)) ?? RevisionPage()
            var consumer = blank
            consumer.bucketCreatedMs = page.createdMs
            switch policy {
            case "new": consumer.after = page.lastSequence
            case "last": consumer.after = page.revisions.first.map { $0.sequence - 1 } ?? page.lastSequence
            case "last_per_subject": consumer.latestThrough = page.lastSequence
            case "by_start_sequence": consumer.after = max(config["opt_start_seq"]?.wholeNumber ?? 1, 1) - 1
            default: break
            }
            return add(consumer, named: name)
        }
    }

    private func add(_ new: Consumer, named name: String?) -> ExchangeStep {
        update { consumers, nowMs in
            if consumers.all.count >= Consumers.maximumCount || consumers.created % 256 == 255 {
                consumers.all = consumers.all.filter { _, old in
                    nowMs - old.usedMs <= Self.pollMs + (old.milliseconds("inactive_threshold") ?? Self.inactiveMs)
                }
            }
            guard consumers.all.count < Consumers.maximumCount else {
                return respond(JetStreamError(400, 10_026, "maximum consumers limit reached").json)
            }
            consumers.created += 1
            let (name, number) = (name ?? "consumer-\(consumers.created)", consumers.created)
            var consumer = new
            (consumer.number, consumer.usedMs) = (number, nowMs)
            consumers.all[key(name)] = consumer
            return describe(consumer, named: name) { info in
                guard let inbox = new.config["deliver_subject"]?.string else { return .end(info) }
                let pull = Pull(
                    name: name, inbox: inbox, number: number, heartbeatMs: new.milliseconds("idle_heartbeat"),
                    isPush: true)
                return .send(info) { serve(pull) }
            }
        }
    }

    func deleteConsumer(_ name: String) -> ExchangeStep {
        update { consumers, _ in
            respond(
                consumers.all.removeValue(forKey: key(name)) == nil
                    ? JetStreamError.consumerNotFound.json : ["success": .bool(true)])
        }
    }

    func describeConsumer(_ name: String) -> ExchangeStep {
        update { consumers, _ in
            guard let consumer = consumers.all[key(name)] else { return respond(JetStreamError.consumerNotFound.json) }
            return describe(consumer, named: name) { .end($0) }
        }
    }

    private func describe(
        _ consumer: Consumer, named name: String, then: @escaping @Sendable (JSONValue) -> ExchangeStep
    ) -> ExchangeStep {
        ask(.get(query(consumer, max: 0))) { page in
            let position: JSONValue = [
                "consumer_seq": .number(consumer.deliveredCount), "stream_seq": .number(consumer.after),
            ]
            return then(
                typed([
                    "stream_name": .string(stream), "name": .string(name),
                    "config": consumer.config.merging(["name": .string(name)]),
                    "created": .time(consumer.bucketCreatedMs), "delivered": position, "ack_floor": position,
                    "num_ack_pending": .number(0), "num_redelivered": .number(0), "num_waiting": .number(0),
                    "num_pending": page["pending"] ?? .number(0),
                ]))
        }
    }

    // MARK: - Delivering

    /// Handles `CONSUMER.MSG.NEXT` (NATS ADR-13). The body is an object or a number of messages.
    func pull(_ body: JSONValue, from name: String, _ inbox: String) -> ExchangeStep {
        do throws(JetStreamError) {
            let options = try (body.wholeNumber == nil ? body : ["batch": body]).settings([
                "batch", "max_bytes", "expires", "no_wait", "idle_heartbeat",
            ])
            func milliseconds(_ field: String) -> UInt64? {
                BucketConfig.milliseconds(options[field]?.wholeNumber ?? 0)
            }
            return serve(
                Pull(
                    name: name, inbox: inbox, messages: max(options["batch"]?.wholeNumber ?? 1, 1),
                    bytes: options["max_bytes"]?.wholeNumber,
                    expiresMs: milliseconds("expires"), heartbeatMs: milliseconds("idle_heartbeat"),
                    waits: options["no_wait"] == nil))
        } catch {
            return Self.end(status: "400 Bad Request - \(error.description)", to: inbox)
        }
    }

    /// Waits for the next page of revisions and delivers it, until the pull is satisfied or no longer wanted.
    private func serve(_ asked: Pull) -> ExchangeStep {
        .hasSubscribers(asked.inbox) { isSubscribed in
            update { consumers, nowMs in
                guard let consumer = consumers.all[key(asked.name)], consumer.number == asked.number ?? consumer.number
                else {
                    return asked.isPush ? .silence : Self.end(status: "409 Consumer Deleted", to: asked.inbox)
                }
                guard asked.isPush == (consumer.config["deliver_subject"] != nil) else {
                    return Self.end(status: "409 Consumer is push based", to: asked.inbox)
                }
                guard isSubscribed else {
                    guard asked.isPush else { return .silence }
                    // A client may subscribe only after it has created the consumer.
                    if asked.startMs == nil, nowMs < consumer.usedMs + Self.inactiveMs {
                        return .pause(milliseconds: 10) { serve(asked) }
                    }
                    consumers.all[key(asked.name)] = nil
                    return .silence
                }
                consumers.all[key(asked.name)]?.usedMs = nowMs
                var started = asked
                if asked.startMs == nil {
                    (started.number, started.startMs, started.sentMs) = (consumer.number, nowMs, nowMs)
                }
                let pull = started
                let deadlines = [
                    pull.expiresMs.map { $0 + (pull.startMs ?? 0) }, pull.heartbeatMs.map { max($0, 20) + pull.sentMs },
                ]
                let waitMs =
                    pull.waits
                    ? max(deadlines.compactMap(\.self).reduce(nowMs + Self.pollMs, min), nowMs + 1) - nowMs : 0
                return .ask(.get(query(consumer, max: min(pull.messages, 256)).adding("wait_ms", "\(waitMs)"))) {
                    response in
                    // The node is catching up, or the client has exceeded its rate limit.
                    if response.status == 503 || response.status == 429 {
                        return .pause(milliseconds: 500) { serve(pull) }
                    }
                    return deliver(try? RevisionPage(json: response.body), to: pull, readAfter: consumer.after)
                }
            }
        }
    }

    /// Delivers a page. `page` is nil if the bucket is gone, or the client may no longer read it.
    private func deliver(_ page: RevisionPage?, to asked: Pull, readAfter: Int) -> ExchangeStep {
        update { consumers, nowMs in
            // Another pull may have advanced the consumer while this one was reading.
            guard var consumer = consumers.all[key(asked.name)], consumer.number == asked.number,
                consumer.after == readAfter
            else {
                return serve(asked)
            }
            guard let page, page.createdMs == consumer.bucketCreatedMs else {
                consumers.all[key(asked.name)] = nil
                return serve(asked)
            }
            var (pull, messages, isFull) = (asked, [ExchangeStep.Publication](), false)
            for (index, revision) in page.revisions.enumerated() {
                let message = message(
                    revision, pending: page.pending + page.revisions.count - index - 1, consumer, pull)
                let size =
                    message.shown.utf8.count + message.reply.utf8.count + message.headers.count + message.payload.count
                isFull = size > pull.bytes ?? .max
                if isFull { break }
                (pull.messages, pull.bytes) = (pull.messages - 1, pull.bytes.map { $0 - size })
                (consumer.after, consumer.deliveredCount) = (revision.sequence, consumer.deliveredCount + 1)
                messages.append(message)
            }
            if page.pending == 0, !isFull { consumer.after = max(consumer.after, page.lastSequence) }
            consumers.all[key(pull.name)] = consumer
            if messages.isEmpty, let heartbeatMs = pull.heartbeatMs, nowMs >= pull.sentMs + heartbeatMs {
                let position = [
                    ("Nats-Last-Consumer", "\(consumer.deliveredCount)"), ("Nats-Last-Stream", "\(consumer.after)"),
                ]
                messages = [
                    .init(
                        subject: pull.inbox, headers: MessageHeaders(status: "100 Idle Heartbeat", position).encoded(),
                        payload: [])
                ]
            }
            if !messages.isEmpty { pull.sentMs = nowMs }
            return .publish(each: messages[...]) { [pull, isFull] in
                if pull.messages == 0 { return .silence }
                if isFull { return Self.end(status: "409 Message Size Exceeds MaxBytes", pull.pending, to: pull.inbox) }
                if !pull.waits, page.pending == 0 { return Self.end(status: "404 No Messages", to: pull.inbox) }
                if let expiresMs = pull.expiresMs, nowMs >= (pull.startMs ?? 0) + expiresMs {
                    return Self.end(status: "408 Request Timeout", pull.pending, to: pull.inbox)
                }
                return serve(pull)
            }
        }
    }

    private func message(_ revision: RevisionView, pending: Int, _ consumer: Consumer, _ pull: Pull)
        -> ExchangeStep.Publication
    {
        // The reply subject carries the metadata: the delivery count, both sequence numbers, the time in nanoseconds, and the
        // number of pending messages (NATS ADR-15).
        let reply =
            "$JS.ACK.\(stream).\(pull.name).1.\(revision.sequence).\(consumer.deliveredCount + 1).\(revision.atMs)000000.\(pending)"
        let size = MessageHeaders([("Nats-Msg-Size", "\(revision.payloadBytes)")])
        return ExchangeStep.Publication(
            subject: pull.inbox, reply: reply, shown: subjectPrefix + revision.key.text,
            headers: consumer.hasValues ? revision.headers : size.encoded(after: revision.headers),
            payload: revision.payload)
    }
}
