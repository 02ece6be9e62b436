import JSON

/// An event that a queue group has assigned to this consumer.
///
/// The client renews its lease until you settle it or discard the value. After that, the group's deadline applies.
public struct Delivery: Sendable {
    /// The event to process.
    public let event: Event
    /// Greater than 1 if the event may have been delivered before.
    public let attempt: Int
    let lease: GroupConnection.Lease

    /// Marks the event as done.
    public func ack() async throws { try await settle("ack", ["id": .string(event.id)]) }

    /// Returns the event to the group, which delivers it again after the delay.
    ///
    /// - Parameter delay: By default it doubles from a second to a minute, and the attempts span at least ten minutes.
    public func nack(delay: Duration? = nil) async throws {
        let backoff = Self.retryDelay(after: attempt, of: await lease.connection.maxAttempts)
        try await settle(
            "nack", ["id": .string(event.id), "delay_ms": JSONValue((delay ?? backoff).wholeMilliseconds)])
    }

    /// The last delay is as long as the ten minutes require, unless the group allows fewer than five attempts.
    static func retryDelay(after attempt: Int, of maxAttempts: Int) -> Duration {
        func seconds(after attempt: Int) -> Int { min(60, 1 << min(attempt - 1, 6)) }
        // A takeover raises the attempt by a multiple of 1,000.
        let count = max(1, attempt % 1_000)
        guard count == maxAttempts - 1, maxAttempts >= 5 else { return .seconds(seconds(after: count)) }
        return .seconds(max(seconds(after: count), 630 - (1..<count).map(seconds).reduce(0, +)))
    }

    private func settle(_ verb: String, _ body: JSONValue) async throws {
        let connection = lease.connection
        await connection.end(lease.number)
        try await connection.client.request(
            .post, "/api/groups/\(connection.group)/\(verb)", body: body, retry: .idempotent)
    }
}

/// One consumer's share of a queue group's events, with at-least-once delivery.
///
/// The consumer rejoins at another node when its node fails. The sequence ends when the group is deleted. Iterate from
/// one task only.
public struct QueueConsumer: AsyncSequence, AsyncIteratorProtocol, Sendable {
    fileprivate let connection: GroupConnection

    /// Returns a copy of the consumer, which shares its connection.
    public func makeAsyncIterator() -> QueueConsumer { self }

    /// Waits for the next delivery, and reconnects if the node fails.
    ///
    /// - Throws: ``EventsMissed`` if the group has dropped events. You can continue to iterate afterwards.
    public mutating func next() async throws -> Delivery? { try await connection.next() }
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
        let connection = GroupConnection(self, session, group: group)
        await connection.start(after: try await session.subscribe())
        return QueueConsumer(connection: connection)
    }
}
