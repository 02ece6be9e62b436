import CLISupport
import HyphaClient
import JSON
import Synchronization
import Transport

struct ForwardCommand: Command, Sendable {
    var url = ""
    var nodes = [NodeURL.local]
    var topic = ""
    var group = ""
    var isStructured = false

    private static let timeoutMs = 20_000

    static let page = HelpPage(
        name: "forward", summary: "Send events to a URL as CloudEvents, until Ctrl-C.",
        detail: """
            The command consumes a queue group, so events wait while it is stopped, and several copies share the work. An
            event is done when the URL responds with 2xx. Otherwise it is sent again, and finally becomes a dead letter.
            HYPHA_FORWARD_TOKEN is sent to the URL as a bearer token.
            """,
        examples: [("forward https://example.com/hook --topic 'orders.>' --group hook", "push all order events")])
    static var operands: [Operand<Self>] { [Operand("URL", \.url, "The receiver")] }
    static var flags: [Flag<Self>] {
        [
            .value("topic", "PATTERN", \.topic, "Bus events on these topics", variable: false, Read.text),
            .value(
                "group", "NAME", \.group, "The queue group, which is created if necessary", variable: false, Read.text),
            .toggle("structured", \.isStructured, "Use structured mode instead of binary mode", variable: false),
            nodesFlag(\.nodes, "Nodes, tried in order"),
        ]
    }

    func check() throws(UsageError) {
        guard NodeURL.split(url) != nil else { throw Self.usageError("URL: expected http:// or https:// and a host") }
        guard !topic.isEmpty, !group.isEmpty else { throw Self.usageError("give both --topic and --group") }
    }

    func run() throws {
        let stop = StopSignals()
        let failure = Failure()
        Task {
            do { try await forward() } catch { failure.error.withLock { $0 = error } }
        }
        while !stop.wait(milliseconds: 200) {
            if let error = failure.error.withLock({ $0 }) { throw error }
        }
    }

    private final class Failure: Sendable {
        let error = Mutex<(any Error)?>(nil)
    }

    /// Runs until it fails. An event that is in flight at the exit is delivered again later.
    private func forward() async throws {
        let token = ProcessEnvironment.current.environment["HYPHA_FORWARD_TOKEN"]
        let receiver = try RemoteServer(url, headers: token.map { ["Authorization": "Bearer \($0)"] } ?? [:])
        var client = Client.forUser(nodes)
        client.onError = { printError(describe($0)) }
        let consumer = try await client.consume(group: group, filter: .topic(topic), maxInFlight: 1)
        printError("forwarding \(topic) to \(url)")
        while let delivery = try await next(of: consumer) {
            do {
                try await withTimeout(
                    ms: Self.timeoutMs, throwing: Problem("no response within \(durationText(UInt64(Self.timeoutMs)))")
                ) { [client] in
                    try await send(delivery.event, from: client, to: receiver)
                }
                try await delivery.ack()
            } catch  where !Task.isCancelled {
                printError("event \(delivery.event.id), attempt \(delivery.attempt): \(printable("\(error)"))")
                try? await delivery.nack()
            }
        }
        throw Problem("the node has ended the subscription of the group \(group)")
    }

    private func next(of consumer: QueueConsumer) async throws -> Delivery? {
        var consumer = consumer
        while true {
            do { return try await consumer.next() } catch let gap as EventsMissed { printError(printable("\(gap)")) }
        }
    }

    /// The node converts the event, so that its data keeps its exact bytes. Moved values are loaded, because the
    /// receiver is not a client of the cluster.
    private func send(_ stored: Event, from client: Client, to receiver: RemoteServer) async throws {
        var request = Client.Request(.get, "/compat/cloudevents/events/\(stored.id)")
        if isStructured { request.headers = [("Accept", "application/cloudevents+json")] }
        let event = try await client.withFailover(isIdempotent: true) { [request] in
            try await client.start(request, at: $0, until: RemoteServer.never)
        }
        if let failure = await event.failure() { throw Problem("the node responded with \(failure)") }
        let headers = event.headers.filter { $0.name.hasPrefix("ce-") || $0.name == "content-type" }
        var body = try await event.body(until: RemoteServer.never)
        if stored.data.blobReferences.contains(where: \.isMovedValue), let json = try? JSONValue(body) {
            body = try await client.resolve(json).encoded()
        }
        let response = try await receiver.send(.post, bytes: body, headers: headers)
        if let failure = await response.failure() { throw Problem("the receiver responded with \(failure)") }
        _ = try? await response.body(until: .now + .seconds(1))
    }
}
