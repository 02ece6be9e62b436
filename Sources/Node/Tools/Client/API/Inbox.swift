import JSON

/// A mailbox or a queue group has dropped items before a receiver got them. Receiving again continues after the gap.
public struct EventsMissed: Error, Sendable, CustomStringConvertible {
    /// The mailbox or the group.
    public let source: String
    /// The number of dropped messages or events.
    public let count: Int

    /// The error as a sentence.
    public var description: String { "\(source) has dropped \(count) items before they were received" }
}

extension Client {
    /// Runs `body` with the mailbox of ``agent``.
    ///
    /// If `body` returns, the messages that it has received last are acknowledged. If it throws or is cancelled, they
    /// return to the mailbox.
    public func withInbox<Value>(
        isolation: isolated (any Actor)? = #isolation, _ body: (Inbox) async throws -> Value
    ) async throws -> Value {
        let inbox = Inbox(self)
        let value: Value
        do { value = try await body(inbox) } catch {
            await inbox.returnMessages()
            throw error
        }
        if Task.isCancelled { await inbox.returnMessages() } else { try await inbox.acknowledge() }
        return value
    }
}

/// An agent's direct messages, with at-least-once delivery. Use it from one task at a time.
///
/// It leases each batch, and renews the lease until the batch is acknowledged. After a crash, the messages are offered
/// again within 30 seconds.
public actor Inbox {
    private struct Batch {
        let lease: JSONValue
        let stamps: [JSONValue]
        let renewals: Task<Void, Never>
    }

    private static let renewalInterval = Duration.seconds(6)

    private let client: Client
    private let path: Client.Path
    private var batch: Batch?

    fileprivate init(_ client: Client) { (self.client, path) = (client, "/api/bus/mailbox/\(client.agentID)") }

    deinit { batch?.renewals.cancel() }

    /// Acknowledges the previous messages, and returns the next ones. It waits up to `wait` for the first.
    ///
    /// - Throws: ``EventsMissed`` once, if the mailbox has dropped messages.
    public func receive(wait: Duration = .zero, limit: Int = 100) async throws -> [JSONValue] {
        try await acknowledge()
        let lease = JSONValue.string(Client.randomID())
        let terms: JSONValue = ["lease": lease, "max": JSONValue(limit), "wait_ms": JSONValue(wait.wholeMilliseconds)]
        var patient = client
        patient.requestTimeout += wait
        do {
            let leased = try await patient.request(.post, "\(path)/lease", body: terms, retry: .idempotent)
            if let count = leased["dropped"]?.wholeNumber, count > 0 {
                let seen = JSONValue.members(["dropped_total": leased["dropped_total"]])
                try await client.request(.post, "\(path)/ack", body: seen, retry: .idempotent)
                throw EventsMissed(source: "the mailbox of \(client.agentID)", count: count)
            }
            let messages = leased["messages"]?.elements ?? []
            if !messages.isEmpty {
                batch = Batch(lease: lease, stamps: messages.compactMap { $0["stamp"] }, renewals: renew(lease))
            }
            return messages
        } catch let error as APIError where error.code == "no_majority" {
            // The messages wait until the partition has healed.
            client.onWarning(error.message)
            return []
        } catch {
            await release(lease)
            throw error
        }
    }

    /// Marks the messages of the last ``receive(wait:limit:)`` as done.
    public func acknowledge() async throws {
        guard let done = batch else { return }
        let body: JSONValue = ["lease": done.lease, "stamps": .array(done.stamps)]
        done.renewals.cancel()
        try await client.request(.post, "\(path)/ack", body: body, retry: .idempotent)
        batch = nil
    }

    fileprivate func returnMessages() async {
        guard let unfinished = batch.take() else { return }
        unfinished.renewals.cancel()
        await release(unfinished.lease)
    }

    private func renew(_ lease: JSONValue) -> Task<Void, Never> {
        Task.detached { [client, path] in
            while (try? await Task.sleep(for: Self.renewalInterval)) != nil {
                do {
                    try await client.request(.post, "\(path)/renew", body: ["lease": lease], retry: .idempotent)
                } catch {
                    if !Task.isCancelled { client.onError(error) }
                }
            }
        }
    }

    /// If this fails, the lease ends by itself.
    private func release(_ lease: JSONValue) async {
        var hasty = client
        hasty.retryTimeout = .zero
        let body: JSONValue = ["lease": lease, "stamps": .array([])]
        // A separate task sends the request even if this one was cancelled.
        await Task { [hasty, path] in
            _ = try? await hasty.request(.post, "\(path)/ack", body: body, retry: .idempotent)
        }.value
    }
}
