import Client
import Glibc
import JSON
import Transport

/// One direction of a bridge: republishes the events of one cluster in the other.
///
/// Events are written in one batch with the cursor that follows them, so after any outage the lane resumes exactly
/// where it stopped.
package final class BridgeLane: Sendable {
    /// The shared context namespace for cursors. A key consists of the source cluster's name and the shared patterns.
    private static let namespace = "bridges"
    /// The limits of one batch.
    private static let mostEvents = 500
    private static let mostBytes = 2 << 20
    /// How often an idle lane writes its cursor, which must advance because the source cluster drops old entries.
    private static let quietMs: UInt64 = 60_000

    private let source: BridgeEnd
    private let target: BridgeEnd
    private let filter: BridgeFilter
    private let key: String
    private let isFromStart: Bool

    package init(from source: BridgeEnd, to target: BridgeEnd, _ filter: BridgeFilter, isFromStart: Bool) {
        (self.source, self.target, self.filter, self.isFromStart) = (source, target, filter, isFromStart)
        key = ([source.name] + (filter.topics + filter.scopes).sorted()).joined(separator: " ")
    }

    private func log(_ text: String) { complain(printable("\(source.name) → \(target.name): \(text)")) }

    /// Forwards events forever, using any nodes that respond.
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
            JSONValue.members([
                "type": "subscribe", "filters": filter.json,
                "cursor": .string(cursor ?? (isFromStart ? "earliest" : "")),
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

    /// Extracts the event to forward from a message, if there is one.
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
        let path = "/api/context/\(Self.namespace)/\(part(key))"
        do throws(ClientError) { return try target.cluster.ask("GET", path)["value"]?["cursor"]?.string } catch {
            if case .refused(404, _) = error { return nil }
            throw error
        }
    }

    /// Writes events and the cursor that follows them. Events that the target cluster rejects are skipped.
    private func publish(_ events: ArraySlice<JSONValue>, _ cursor: String?) throws(ClientError) {
        var writes = events.map { JSONValue.members(["event": $0]) }
        if let cursor {
            let value: JSONValue = ["cursor": .string(cursor)]
            writes.append(["context": ["namespace": .string(Self.namespace), "key": .string(key), "value": value]])
        }
        guard !writes.isEmpty else { return }
        do throws(ClientError) {
            try target.cluster.ask("POST", "/api/batch", ["writes": .array(writes)])
        } catch {
            guard case .refused(let status, let message) = error, status < 500, status != 401, !events.isEmpty else {
                throw error
            }
            guard events.count > 1 else {
                log("an event is left out: \(message)")
                return try publish([], cursor)
            }
            // One rejected event fails the whole batch, so bisect to find it.
            let middle = events.startIndex + events.count / 2
            try publish(events[..<middle], nil)
            try publish(events[middle...], cursor)
        }
    }
}
