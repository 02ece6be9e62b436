import Engine
import Gossip
import JSON
import ModelAPI
import Spending
import Work

/// A client's request for a model, from its arrival until its response is complete.
///
///     identifying ──► routing ──► attempting ──► responding
///                      ▲  │            │
///                      └──┼────────────┘ the attempt failed before its first token
///                         ▼
///                      refused
struct ModelCall: Sendable {
    enum Phase: Equatable, Sendable {
        /// Waiting until this node knows the task that the call names.
        case identifying(ModelKey.TaskReference)
        /// Waiting for a route with capacity, or for the pause between two rounds to end.
        case routing(notBefore: Instant)
        case attempting(UInt64)
        /// The client has begun to receive this attempt's response, so no other can take its place.
        case responding(UInt64)
    }

    enum Purpose: Sendable { case response, estimate }

    var purpose = Purpose.response
    let number: UInt64
    let model: Name
    let caller: Caller
    /// The request, without a route.
    var offer: GatewayFrame.Offer
    /// Empty once no further attempt can need it.
    var body: [UInt8]
    var phase: Phase
    /// When the call began to wait in its current phase.
    var since: Instant

    /// The agent whose call it is.
    var agent: Name
    var payers: Payers
    var worker: TaskWorker?
    var executions: [ExecutionReference] = []

    var turn: ConversationTurn?
    /// The only server that can take the call, because it stores a response that the call names.
    var server: Name?
    /// When it last waited for a server that may have its model, and is too busy to be polled.
    var sawBusyServerAt: Instant?

    /// The routes that have failed in this round, and those that no later round will try.
    var tried: Set<Pool.Target> = [], excluded: Set<Pool.Target> = []
    var round = 1, attempts = 0
    var retry = Announcement.Retry()
    /// The failure to report if no route succeeds, and the longest pause that a provider has requested in this round.
    var failure: CallError?, retryAfterMs = 0

    var head: GatewayFrame.Head?
    /// Whether the client has received the head of a stream.
    var isStreaming = false
    /// The response so far; empty for a stream.
    var response: [UInt8] = []

    var endpoint: ModelEndpoint { offer.endpoint }
    /// The names that tell this caller from others, also from those of the same prompt agent.
    var parties: [Name] { [caller.owner.key] + payers.names }
    /// Whether budgets and limits apply.
    var isCharged: Bool { purpose == .response && !endpoint.isCount && offer.lookup == nil }
    var byteCount: Int { body.count + response.count }

    var attempt: UInt64? {
        switch phase {
        case .attempting(let number), .responding(let number): number
        case .identifying, .routing: nil
        }
    }
}

/// One request to one provider. It outlives its call if the client leaves, because its usage is still to be counted.
struct Attempt: Sendable {
    enum Phase: Sendable {
        /// The gateway has the request, and has not sent its estimate.
        case offered
        /// The gateway reads or deletes a stored response, which needs no admission.
        case lookingUp
        /// Waiting for a permit or for a reservation. `shortSince` is when peers were first asked for shares.
        case admitting(GatewayFrame.Estimate, shortSince: Instant?)
        /// The provider is being called.
        case running(GatewayFrame.Estimate)
    }

    /// Nil once the call has ended or moved to another route.
    var call: RequestID?
    let target: Pool.Target
    let agent: Name, payers: Payers, worker: TaskWorker?
    var phase = Phase.offered
    var since: Instant
    /// Whether it counts toward the load of its provider.
    var isCounted = false
    var permit: Name?
    /// When it first needed a reservation, on the wall clock.
    var queuedMs: UInt64?
    var reservation: Spending.Reservation?
    /// The id of the reservation's `OpenCharge`.
    var charge: Name?
    /// See `GatewayFrame.Estimate.receipt`.
    var receipt: Name?
    /// The prices when the provider was called.
    var prices = CallPrices()
    /// The gateway's latest bound on the usage of a stream that stops with its connection.
    var progress: (usage: TokenUsage, at: Instant)?
}

/// An error for the client of a model call. Its status may be one that no `ErrorCode` has.
struct CallError: Error, Sendable {
    let error: NodeError
    let status: Int
    /// The provider's own error, which takes the place of the node's.
    private(set) var response: JSONValue?

    init(_ error: NodeError, status: Int? = nil) { (self.error, self.status) = (error, status ?? Int(error.status)) }

    init(_ failure: AttemptFailure, of route: ModelRoute) {
        let message = "\(route.provider.shown): \(failure.message.prefix(2_000))"
        let seconds = failure.retryAfterMs.map { ($0 + 999) / 1_000 }
        switch (failure.kind, failure.status) {
        case (.invalid, _): self.init(NodeError(.invalidRequest, String(failure.message.prefix(2_000))))
        case (.unsupported, _), (_, 400): self.init(NodeError(.invalidRequest, message))
        case (_, 404): self.init(.notFound(message))
        case (_, 429): self.init(NodeError(.rateLimited, message, retrySeconds: seconds))
        case (_, 503), (_, 529): self.init(NodeError(.unavailable, message, retrySeconds: seconds))
        case (_, 504): self.init(NodeError(.noReply, message))
        default: self.init(.unavailable(message), status: 502)
        }
        response = failure.response
    }

    /// Which of two failures the client learns: a provider's outage says more than a route that never fitted.
    func outranks(_ other: CallError?) -> Bool {
        status >= 429 || other.map { $0.status < 429 && $0.response == nil } ?? true
    }
}
