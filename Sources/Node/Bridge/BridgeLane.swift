import Client
import Glibc
import JSON
import Synchronization
import Transport

/// One direction of a bridge: events of one cluster that are published in the other.
///
/// Events and the cursor behind them are written in one batch. So after whatever outage, the lane goes on exactly where it was.
package final class BridgeLane: Sendable {
    /// The namespace of shared context where cursors stand, each under the name of the cluster that it is about and what is shared.
    private static let namespace = "bridges"
    /// The most that is published at once.
    private static let mostEvents = 500
    private static let mostBytes = 2 << 20
    /// How often the cursor of a quiet lane is written, in milliseconds: the other cluster forgets old entries.
    private static let quietMs: UInt64 = 60_000

    private let source: BridgeEnd
    private let target: BridgeEnd
    private let filter: BridgeFilter
    private let key: String
    private let isFromStart: Bool

    package init(from source: BridgeEnd, to target: BridgeEnd, _ filter: BridgeFilter, isFromStart: Bool) {
        (self.source, self.target, self.isFromStart) = (source, target, isFromStart)
        self.filter = filter
        let patterns = filter.topics + filter.scopes
        key = ([source.name] + patterns.sorted()).joined(separator: " ")
    }

    private func log(_ text: String) { complain(printable("\(source.name) → \(target.name): \(text)")) }

    /// Shares events for ever, with whichever nodes answer.
    package func run() {
        var (backoff, at) = (Backoff(), 0)
        while true {
            do throws(ClientError) {
                try follow(source.cluster.nodes[at % source.cluster.nodes.count]) { backoff.reset() }
            } catch {
                at += 1
                let seconds = backoff.next()
                log("\(error); again in \(seconds) s")
                poll(nil, 0, Int32(seconds * 1_000))
            }
        }
    }

    private func follow(_ node: NodeURL, _ progressed: () -> Void) throws(ClientError) {
        var cursor = try storedCursor()
        var socket = try WebSocketClient(to: node, path: "/ws", token: source.token)
        try socket.send(
            JSONValue.object([
                ("type", "subscribe"), ("filters", filter.json),
                ("cursor", .string(cursor ?? (isFromStart ? "earliest" : ""))),
            ]).encoded())
        var storedAt: UInt64 = 0
        while true {
            guard case .text(let first) = try socket.next(milliseconds: 20_000) else { continue }
            var (events, bytes, next) = ([JSONValue](), 0, Optional(first))
            while let text = next {
                bytes += text.count
                if let event = try take(text, &cursor) { events.append(event) }
                next = events.count < Self.mostEvents && bytes < Self.mostBytes ? try socket.ready() : nil
            }
            let now = MonotonicClock.now() / 1_000
            guard let cursor, !events.isEmpty || storedAt == 0 || now >= storedAt + Self.quietMs else { continue }
            try publish(events[...], cursor)
            storedAt = now
            progressed()
        }
    }

    /// The event to share of a message, if it has one.
    private func take(_ text: [UInt8], _ cursor: inout String?) throws(ClientError) -> JSONValue? {
        guard let message = try? JSONValue(text) else { return nil }
        switch message["type"]?.string {
        case "error": throw .rejected(message["message"]?.string ?? message.plain)
        case "resumed" where message["recovered"] == .bool(false):
            log("events are lost that \(source.name) no longer keeps: \(message["gaps"]?.plain ?? "")")
        default: break
        }
        if let new = message["cursor"]?.string { cursor = new }
        guard message["type"]?.string == "event", let event = message["data"] else { return nil }
        guard filter.includes(event) else {
            log("an event is left out: it matches no --topic or --scope of this bridge")
            return nil
        }
        return BridgedEvent.make(of: event, from: source.name, to: target.name)
    }

    private func storedCursor() throws(ClientError) -> String? {
        do throws(ClientError) {
            return try target.cluster.ask("GET", "/api/context/\(Self.namespace)/\(part(key))")["value"]?["cursor"]?
                .string
        } catch {
            if case .refused(404, _) = error { return nil }
            throw error
        }
    }

    /// Writes events and the cursor behind them. What the other cluster refuses is left out.
    private func publish(_ events: ArraySlice<JSONValue>, _ cursor: String?) throws(ClientError) {
        var writes = events.map { JSONValue.object([("event", $0)]) }
        if let cursor {
            let value = JSONValue.object([("cursor", .string(cursor))])
            writes.append(
                .object([
                    (
                        "context",
                        .object([("namespace", .string(Self.namespace)), ("key", .string(key)), ("value", value)])
                    )
                ]))
        }
        guard !writes.isEmpty else { return }
        do throws(ClientError) {
            try target.cluster.ask("POST", "/api/batch", .object([("writes", .array(writes))]))
        } catch {
            guard case .refused(let status, let message) = error, status < 500, status != 401, !events.isEmpty else {
                throw error
            }
            guard events.count > 1 else {
                log("an event is left out: \(message)")
                return try publish([], cursor)
            }
            // One of them is refused, and with it all.
            let middle = events.startIndex + events.count / 2
            try publish(events[..<middle], nil)
            try publish(events[middle...], cursor)
        }
    }
}
