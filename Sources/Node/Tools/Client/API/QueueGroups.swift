import JSON

/// An event that a queue group has assigned to this consumer. Unless it is acknowledged within the group's deadline,
/// the group delivers it again.
public struct Delivery: Sendable {
    /// The event to process.
    public let event: Event
    /// Greater than 1 if the event may have been delivered before.
    public let attempt: Int
    fileprivate let group: String
    fileprivate let client: Client

    /// Marks the event as done.
    public func ack() async throws { try await settle("ack", ["id": .string(event.id)]) }

    /// Returns the event to the group, which delivers it again after the delay.
    public func nack(delay: Duration = .zero) async throws {
        try await settle("nack", ["id": .string(event.id), "delay_ms": JSONValue(delay.wholeMilliseconds)])
    }

    private func settle(_ verb: String, _ body: JSONValue) async throws {
        try await client.request(.post, "/api/groups/\(group)/\(verb)", body: body, retry: .idempotent)
    }
}

/// One consumer's share of a queue group's events, with at-least-once delivery.
///
/// The consumer rejoins at another node when its node fails. The sequence ends when the group is deleted. Iterate from
/// one task only.
public struct QueueConsumer: AsyncSequence, AsyncIteratorProtocol, Sendable {
    fileprivate let client: Client
    fileprivate let session: Session
    fileprivate var pending: ArraySlice<JSONValue>

    /// Returns a copy of the consumer, which shares its connection.
    public func makeAsyncIterator() -> QueueConsumer { self }

    /// Waits for the next delivery, and reconnects if the node fails.
    public mutating func next() async throws -> Delivery? {
        while true {
            let message = if let first = pending.popFirst() { first } else { try await session.next() }
            if message["type"] == "left" { return nil }
            guard message["type"] == "event", let group = message["group"]?.string, let event = message["data"] else {
                continue
            }
            let attempt = message["attempt"]?.wholeNumber ?? 1
            return Delivery(event: Event(json: event), attempt: attempt, group: group, client: client)
        }
    }
}

extension Client {
    /// Joins a queue group, and creates it if it does not exist.
    ///
    /// - Parameter maxInFlight: The maximum number of unacknowledged events that this consumer holds.
    public func consume(group: String, filter: EventFilter, maxInFlight: Int = 16) async throws -> QueueConsumer {
        let session = Session(self, agent: agent) { _, _ in
            [
                "type": "subscribe", "group": .string(group), "filter": filter.json,
                "max_in_flight": JSONValue(maxInFlight), "ref": 1,
            ]
        }
        return QueueConsumer(client: self, session: session, pending: try await session.subscribe()[...])
    }
}
