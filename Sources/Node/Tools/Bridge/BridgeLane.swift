import HyphaClient
import CLISupport
import JSON

/// One direction of a bridge: subscribes to the source cluster, and republishes its events in the target cluster.
///
/// A bridge is an ordinary client of both clusters. A lane subscribes to the source, and writes each batch of events to
/// the target together with the source's cursor, in one atomic request. After any outage it therefore resumes exactly
/// where it stopped.
package final class BridgeLane: Sendable {
    /// The HTTP statuses with which the target cluster rejects an event itself, so that a retry cannot succeed.
    private static let rejections = [400, 403, 409, 413, 422]
    /// The namespace of the target cluster's key-value store (shared context) in which the bridge saves its position in
    /// the source's events. A key consists of the source cluster's name and the forwarded patterns.
    private static let namespace = "bridges"
    /// The limits of one batch.
    private static let maximumEvents = 500
    private static let maximumBytes = 2 << 20
    /// How often the subscription's cursor is saved while there are no events to forward. Otherwise the saved cursor
    /// would eventually point to log entries that the source cluster has already deleted.
    private static let idleInterval = Duration.seconds(60)

    private let source: BridgeEnd
    private let target: BridgeEnd
    private let filter: BridgeFilter
    private let key: String
    private let isFromStart: Bool

    package init(from source: BridgeEnd, to target: BridgeEnd, _ filter: BridgeFilter, isFromStart: Bool) {
        (self.source, self.target, self.filter, self.isFromStart) = (source, target, filter, isFromStart)
        key = ([source.name] + (filter.topics + filter.scopes).sorted()).joined(separator: " ")
    }

    private func log(_ text: String) { printError(printable("\(source.name) → \(target.name): \(text)")) }

    private var copier: BlobCopier { BlobCopier(source: source.client, target: target.client, log: log) }

    /// Forwards events until the task is cancelled. The client handles node failures. After any other error, forwarding
    /// resumes from the cursor that was last saved in the target cluster.
    package func run() async throws {
        var backoff = Backoff()
        do { try await retryRefused() } catch { log("cannot retry the refused events: \(error)") }
        while true {
            do { try await forward { backoff = Backoff() } } catch { log("\(error); retrying") }
            try await backoff.wait()
        }
    }

    /// Forwards the events that the target has refused in earlier runs, for example for lack of a grant.
    private func retryRefused() async throws {
        let prefix = MissedEvents.prefix(of: source.name)
        for try await record in target.client.contextEntries(in: Self.namespace, prefix: prefix) {
            guard let id = record["value"]?["id"]?.string, filter.includes(record["value"] ?? .null) else { continue }
            do {
                let stored = try await source.client.request(.get, "/api/events/\(id)")
                guard filter.includes(stored),
                    let event = BridgedEvent.make(of: stored, from: source.name, to: target.name)
                else { continue }
                try await send([["event": copier.copyBlobs(of: event)]])
                try await target.client.request(.delete, "/api/context/\(Self.namespace)/\(prefix + id)")
            } catch let error as APIError where error.isAbsent || Self.rejections.contains(error.status) {
                continue
            }
        }
    }

    private func send(_ writes: [JSONValue]) async throws {
        try await target.client.request(.post, "/api/batch", body: ["writes": .array(writes)], retry: .idempotent)
    }

    private func forward(onProgress: () -> Void) async throws {
        let stored = try await target.client.contextValue(key, in: Self.namespace)?["cursor"]?.string
        var client = source.client
        client.onError = { [self] in log("\($0); retrying") }
        let session = client.session(
            subscribingTo: filter.eventFilters,
            from: stored.map { .after(cursor: $0) } ?? (isFromStart ? .earliest : .now))
        var storedAt: ContinuousClock.Instant?
        while true {
            var (events, bytes, next) = ([JSONValue](), 0, Optional(try await session.next()))
            while let message = next {
                if let event = try await event(in: message) {
                    events.append(try await copier.copyBlobs(of: event))
                    // Blobs count too, so that an event does not wait for the copies of hundreds of later ones.
                    bytes += event.referencedBlobs.reduce(event.encoded().count) {
                        $0 + min($1.size ?? .max, Self.maximumBytes)
                    }
                }
                next =
                    events.count < Self.maximumEvents && bytes < Self.maximumBytes
                    ? try await session.nextBuffered() : nil
            }
            let isDue = storedAt.map { .now - $0 >= Self.idleInterval } ?? true
            guard let cursor = await session.cursor, !events.isEmpty || isDue else { continue }
            try await publish(events[...], cursor)
            storedAt = .now
            onProgress()
        }
    }

    /// Extracts the event to forward from a message, if there is one.
    private func event(in message: JSONValue) async throws -> JSONValue? {
        switch Subscription.Element(message) {
        case .event(let event, _) where filter.includes(event.json):
            return BridgedEvent.make(of: event.json, from: source.name, to: target.name)
        case .event: log("skipped an event: it matches no --topic or --scope of this bridge")
        case .gap(let ranges):
            log("missed events that \(source.name) no longer stores: \(JSONValue.array(ranges))")
            try await send([MissedEvents(gaps: Array(ranges.prefix(100)), from: source.name).write(in: Self.namespace)])
        case nil: break
        }
        return nil
    }

    /// Writes events and the cursor that follows them. Events that the target cluster rejects are recorded and skipped.
    private func publish(_ events: ArraySlice<JSONValue>, _ cursor: String?, attempt: Int = 1) async throws {
        var writes = events.map { JSONValue.members(["event": $0]) }
        if let cursor {
            let value: JSONValue = ["cursor": .string(cursor)]
            writes.append(["context": ["namespace": .string(Self.namespace), "key": .string(key), "value": value]])
        }
        guard !writes.isEmpty else { return }
        do {
            try await send(writes)
        } catch let error as APIError where Self.rejections.contains(error.status) && !events.isEmpty {
            guard events.count > 1 else {
                // The target may have collected a blob between its copy and this write.
                if error.code == "unknown_blob", attempt == 1, let event = events.first {
                    return try await publish([copier.copyBlobs(of: event)], cursor, attempt: 2)
                }
                log("skipped an event: \(error.message)")
                let record = MissedEvents(refused: events[events.startIndex], from: source.name, reason: error.message)
                try await send([record.write(in: Self.namespace)])
                return try await publish([], cursor)
            }
            // One rejected event fails the whole batch, so bisect to find it.
            let middle = events.startIndex + events.count / 2
            try await publish(events[..<middle], nil)
            try await publish(events[middle...], cursor)
        }
    }
}
