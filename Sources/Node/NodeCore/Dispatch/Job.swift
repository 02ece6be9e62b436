import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// A request or a command on `/ws` whose input has been read, and that has no response yet.
struct Job: Sendable {
    enum Source: Sendable {
        case route(Endpoint, RequestParameters)
        case command(Router.CommandEntry)
    }

    let source: Source
    private(set) var invocation: any Invocation
    var call: Call
    /// The owner that is charged while the request waits. `Dispatcher.start` sets it.
    var owner = Owner.anonymous
    /// Builds the body of the 503 if the node stops while the request waits (`Outcome.Wait.stopped`).
    var stopped: (@Sendable (_ reason: String) -> [UInt8])?
    /// Whether a run of the handler has written to the log. A client must then not repeat the request blindly.
    var hasWritten = false
    var hasWaited = false
    /// Whether it holds a part of its page. It then counts as such whatever it waits for.
    var hasSlices = false

    private static let notAJob = NodeError.notFound("this request cannot wait or be forwarded")

    init(_ source: Source, _ call: Call, body: RawSpan) throws(NodeError) {
        switch source {
        case .route(let endpoint, let parameters):
            guard case .service(.parsed(let read), _) = endpoint.target else { throw Self.notAJob }
            invocation = try read(parameters, body)
        case .command(let command):
            guard case .parsed(let read) = command.handler else { throw Self.notAJob }
            invocation = try read(RequestParameters(), body)
        }
        (self.source, self.call) = (source, call)
        // Reject a missing body. It would otherwise be read as `{}`, and a `PUT` that lost its body would remove
        // everything.
        if body.byteCount == 0, case .route(let endpoint, _) = source, endpoint.requiresBody {
            _ = try JSONValue(request: body)
        }
    }

    /// Replaces the handler with a continuation. This also releases the request's input, which may be large.
    mutating func resume(with next: @escaping @Sendable (inout Transaction) throws(NodeError) -> Outcome) {
        invocation = Continuation(next: next)
    }

    private final class Continuation: Invocation {
        let next: @Sendable (inout Transaction) throws(NodeError) -> Outcome

        init(next: @escaping @Sendable (inout Transaction) throws(NodeError) -> Outcome) { self.next = next }

        var isCoordinated: Bool { false }
        func coordinator(_ tx: inout Transaction) -> Coordinator? { nil }
        func run(_ body: RawSpan, _ tx: inout Transaction) throws(NodeError) -> Outcome { try next(&tx) }
        func confirm(_ proposal: JSONValue, _ tx: inout Transaction) -> Outcome? { nil }
    }

    /// The error for a request that still waits when its node stops.
    func interruption(because reason: String) -> NodeError {
        let cause = "\(reason) while the request was waiting"
        guard hasWritten else { return .unavailable("\(cause); send it again to another node") }
        return NodeError(
            .outcomeUnknown, "\(cause), after it had taken effect; send it again to another node with the same id")
    }

    var traits: RequestTraits {
        switch source {
        case .route(let endpoint, _): endpoint.traits
        case .command(let command): command.signature.traits
        }
    }

    var needs: [Need] {
        switch source {
        case .route(let endpoint, let parameters): endpoint.needs(parameters)
        case .command(let command): command.signature.needs
        }
    }

    var dialect: Dialect {
        if case .route(let endpoint, _) = source { endpoint.operation.tag.dialect } else { .standard }
    }

    /// The route group under which the request is counted and limited while it waits.
    var label: String { if case .route(let endpoint, _) = source { endpoint.operation.tag.label } else { "ws" } }
}

/// A final response, or the proposal of a coordinator.
struct Decision: Sendable {
    var head: Reply
    /// The response body or proposal, as JSON.
    var body: [UInt8]
    /// Whether the body is a proposal for `Invocation.confirm` rather than a response for the client.
    var isProposal = false

    init(_ head: Reply, body: [UInt8], isProposal: Bool = false) {
        (self.head, self.body, self.isProposal) = (head, body, isProposal)
    }

    init(_ error: NodeError, _ dialect: Dialect) { (head, body) = dialect.response(to: error) }
}

/// The deadlines of numbered items, in ascending order.
struct Deadlines: Sendable {
    private var entries: [(at: Instant, number: UInt64)] = []

    var first: (at: Instant, number: UInt64)? { entries.first }
    var count: Int { entries.count }

    mutating func insert(_ number: UInt64, at time: Instant) { entries.insert((time, number), at: index(time, number)) }

    mutating func remove(_ number: UInt64, at time: Instant) {
        let at = index(time, number)
        if at < entries.count, entries[at] == (time, number) { entries.remove(at: at) }
    }

    /// The numbers that are due by `now`, the earliest first.
    func due(_ now: Instant) -> [UInt64] { entries.prefix { $0.at <= now }.map(\.number) }

    private func index(_ time: Instant, _ number: UInt64) -> Int {
        entries.partitionPoint { $0 >= (time, number) }
    }
}
