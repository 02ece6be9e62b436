import JSON

/// The connection of a `QueueConsumer`. It reads in the background, because the deadlines of events also run while they
/// wait behind a slow one. As long as the application holds a delivery, it renews that and all waiting ones.
actor GroupConnection {
    /// Ends the renewals of a delivery when the application discards it.
    final class Lease: Sendable {
        let connection: GroupConnection
        let number: Int

        fileprivate init(_ connection: GroupConnection, number: Int) {
            (self.connection, self.number) = (connection, number)
        }

        deinit { Task { [connection, number] in await connection.end(number) } }
    }

    let client: Client
    let group: String
    private(set) var maxAttempts = 0
    private let session: Session
    private var waiting: [(event: Event, attempt: Int)] = []
    /// The ids of the events that the application holds, by the numbers of their leases.
    private var held: [Int: String] = [:]
    private var leaseCount = 0
    private var dropped = 0
    private var ending: Result<Void, any Error>?
    private var wakeUp: AsyncStream<Void>.Continuation?
    private var reading: Task<Void, Never>?
    private var renewing: Task<Void, Never>?
    private var renewalInterval: Duration?

    init(_ client: Client, _ session: Session, group: String) {
        (self.client, self.session, self.group) = (client, session, group)
    }

    deinit {
        reading?.cancel()
        renewing?.cancel()
    }

    func start(after early: [JSONValue]) async {
        for message in early { accept(message) }
        // The reply has the group's deadline.
        renew(every: .seconds(1))
        await renew()
        reading = Task.detached { [weak self, session] in
            do {
                while case let message = try await session.next(), message["type"] != "left" {
                    await self?.accept(message)
                }
                await self?.finish(.success(()))
            } catch {
                await self?.finish(.failure(error))
            }
        }
    }

    func next() async throws -> Delivery? {
        while true {
            try Task.checkCancellation()
            if dropped > 0 { throw EventsMissed(source: "the group \(group)", count: exchange(&dropped, with: 0)) }
            if !waiting.isEmpty {
                let (event, attempt) = waiting.removeFirst()
                leaseCount += 1
                held[leaseCount] = event.id
                return Delivery(event: event, attempt: attempt, lease: Lease(self, number: leaseCount))
            }
            guard try ending?.get() == nil else { return nil }
            let (signal, continuation) = AsyncStream<Void>.makeStream()
            wakeUp = continuation
            for await _ in signal {}
        }
    }

    func end(_ lease: Int) { held[lease] = nil }

    private func accept(_ message: JSONValue) {
        guard let data = message["data"] else { return }
        if message["type"] == "event", message["group"] != nil {
            let event = Event(json: data)
            waiting.removeAll { $0.event.id == event.id && $0.event.json["stamp"] == data["stamp"] }
            waiting.append((event, message["attempt"]?.wholeNumber ?? 1))
        } else if message["type"] == "extended" {
            dropped += data["dropped"]?.wholeNumber ?? 0
            maxAttempts = data["max_attempts"]?.wholeNumber ?? 0
            renew(every: min(.seconds(5), .milliseconds(data["ack_deadline_ms"]?.wholeNumber ?? 30_000) / 4))
        }
        wakeUp?.finish()
    }

    private func finish(_ result: Result<Void, any Error>) {
        ending = result
        renewing?.cancel()
        wakeUp?.finish()
    }

    private func renew(every interval: Duration) {
        guard exchange(&renewalInterval, with: interval) != interval else { return }
        renewing?.cancel()
        renewing = Task.detached { [weak self] in
            while (try? await Task.sleep(for: interval)) != nil { await self?.renew() }
        }
    }

    private func renew() async {
        let ids = held.isEmpty ? [] : Array(held.values) + waiting.map(\.event.id)
        await session.sendIfConfirmed([
            "type": "renew", "group": .string(group), "ids": .texts(Array(ids.prefix(10_000))),
        ])
    }
}
