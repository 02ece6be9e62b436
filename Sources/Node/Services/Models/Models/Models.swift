import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit
import Spending

/// Serves the vendors' model APIs at every node (docs/internals/models.md).
///
/// The node authorizes a call, chooses a provider from the `Pool` of connected gateways, obtains a permit under the
/// cluster's `Limits`, reserves the cost in `Spending`, and relays the response. If a provider fails before the first
/// token, the call moves to the next route. The gateways hold the providers' keys, and do all parsing and translation;
/// the node only copies bytes.
package struct Models: Service, ~Copyable {
    package static let declarations = Declarations(
        limits: [SettingKind.limits.limit],
        managementKinds: [.modelLimit, .lockedModelLimit, .modelCharge])

    package static let reconcilers = [
        Reconciler<Self>(
            queue: { $1(&$0.permits) },
            index: { (models, id, tx) in
                models.isDirty = true
                return try models.limits.load(id, tx) ? .undecided(id) : .settled(.onChange)
            }, decide: { (models, id: Name, _, tx) in try models.limits.end(id, &tx) }),
        Reconciler<Self>(
            queue: { $1(&$0.charges) }, decide: { (models, id, _, tx) in try models.checkCharge(id, &tx) }),
    ]

    static let maximumCalls = 10_000
    /// The limit on the request bodies and collected responses of all calls.
    static let maximumBytes = 256 << 20
    static let maximumResponseBytes = 64 << 20
    /// The longest wait for a provider's slot, a permit or a refund.
    static let queueMs: UInt64 = 120_000
    /// How often waiting calls and silent gateways are checked. Each check visits all waiting calls, so the pause grows
    /// with their number.
    private static let tickMs: UInt64 = 100, callsPerPauseMs = 8
    /// The most body bytes in a gateway's connection before the node waits for it to drain.
    private static let uploadWindowBytes = 2 << 20

    var pool = Pool()
    var limits = Limits()
    var calls: [RequestID: ModelCall] = [:]
    var attempts: [UInt64: Attempt] = [:]
    /// The ids of their `OpenCharge` documents.
    var ownCharges: Set<Name> = []
    /// For the other charges that this node has to settle, the time at which it stops waiting for a report.
    var reportDeadlinesMs: [Name: UInt64] = [:]
    var charges = ReconcileQueue(.modelCharge)
    /// The calls that wait for something other than a gateway's frame.
    var waiting: Set<RequestID> = []
    /// The waiting calls that have not been examined yet. An arrival cannot let any other call continue.
    var arrived: [RequestID] = []
    /// Whether something has happened that may let a waiting call continue.
    var isDirty = false
    var openCalls = RequestPool(count: maximumCalls, bytes: maximumBytes)
    var lastNumber: UInt64 = 0
    var counters = Counters()

    private var permits = ReconcileQueue(.modelPermit)
    private var haveBudgetsChanged = false
    private var nextTick: Instant?
    private var isLeaving = false

    struct Counters: Sendable {
        var calls = 0, fallbacks = 0, failed = 0, overBudget = 0, overLimit = 0
    }

    package static let exports: [ExportRule] = [
        limitRule(.modelLimit), limitRule(.lockedModelLimit),
        .omitted(.modelPermit, "they belong to running model calls"),
        .omitted(.modelCharge, "the reservations of running model calls count as spent"),
    ]

    private static func limitRule(_ kind: DocumentKind) -> ExportRule {
        .whole(kind) { _ = try Limit.stored.value(in: $0.stored) }
    }

    package init() {}

    private var wake: Instant? { isDirty && !waiting.isEmpty || !arrived.isEmpty ? Instant(microseconds: 0) : nextTick }

    /// Whether a gateway has a route under this very name, as opposed to a wildcard.
    package func serves(_ model: Name) -> Bool {
        pool.gateways.values.contains { $0.announcement.models[model] != nil || $0.announcement.pooled[model] != nil }
    }

    // MARK: - Gateways

    private static let notText = "send text: messages are JSON"

    /// Handles a binary message on `/ws`. Only a gateway may send one.
    package mutating func receive(_ message: RawSpan, from session: SessionID, _ tx: inout Transaction) {
        guard Self.mayServe(session, tx) else {
            return tx.clients.end(session, code: 1_003, Self.notText)
        }
        do throws(NodeError) {
            for (attempt, frame) in try GatewayFrame.decode(message) { try handle(frame, attempt, from: session, &tx) }
            pool.gateways[session]?.heardAt = tx.now
            scheduleTick(tx)
        } catch {
            // Binary JSON is the mistake of an ordinary client, not of a gateway.
            guard message.byteCount == 0 || message.unsafeLoad(as: UInt8.self) != UInt8(ascii: "{") else {
                return tx.clients.end(session, code: 1_003, Self.notText)
            }
            tx.log(.warning, "closing the connection of a gateway: \(error.message)")
            tx.clients.end(session, code: 1_002, String(error.problem.prefix(100)))
        }
    }

    /// A gateway sees all prompts, and its reports settle budgets.
    static func mayServe(_ session: SessionID, _ tx: borrowing Transaction) -> Bool {
        let caller = tx.clients.caller(of: session)
        return caller.may(.read, .cluster, "gateway") && caller.may(.write, .cluster, "gateway")
    }

    private mutating func handle(
        _ frame: GatewayFrame, _ number: UInt64, from session: SessionID, _ tx: inout Transaction
    ) throws(NodeError) {
        switch frame {
        case .announce(let announcement):

            if pool.gateways[session] == nil {
                let owner = tx.clients.caller(of: session).owner
                let held = pool.gateways.keys.count { tx.clients.caller(of: $0).owner == owner }
                guard Quota(Pool.maximumGateways).refusal(to: owner, held: held, total: pool.gateways.count) == nil
                else {
                    throw .invalid("too many gateways; stop one of them")
                }
                try tx.clients.endDefaultSubscription(of: session)
                // The gateway learns from this that the node has accepted it.
                send(.keepAlive(headers: [:]), 0, to: session, &tx)
            }
            pool.announce(announcement, by: session, now: tx.now)
            tx.wake(Self.listKey)
            isDirty = true
        case .status(let providers):
            guard pool.gateways[session]?.providers != providers else { return }
            pool.update(providers, of: session, now: tx.now)
            isDirty = true
        case .end(let ending) where attempts[number] == nil:
            // A node that cannot write leaves the report to its peers, or to the gateway's next repetition.
            try? record(late: ending, &tx)
        case .listServers: send(.serversInUse(pool.serversInUse(besides: session)), 0, to: session, &tx)
        case .estimate, .extend, .progress, .keepAlive, .head, .data, .end:
            // The attempt is unknown if the node has given up on it.
            if attempts[number]?.target.gateway == session { handle(frame, of: number, &tx) }
        case .offer, .body, .start, .cancel, .listModels, .serversInUse: throw .invalid("only a node sends this frame")
        }
    }

    /// `waitsForDisk` holds the frame back until this node's writes so far are durable.
    func send(
        _ frame: GatewayFrame, _ attempt: UInt64, to gateway: SessionID, waitsForDisk: Bool = false,
        _ tx: inout Transaction
    ) {
        var bytes: [UInt8] = []
        frame.encode(attempt: attempt, into: &bytes)
        tx.clients.send(binary: bytes, to: gateway, waitsForDisk: waitsForDisk)
    }

    /// Sends request bodies to a gateway, taking turns between attempts, so that a large one does not delay the others.
    mutating func upload(to session: SessionID, _ tx: inout Transaction) {
        guard var gateway = pool.gateways.removeValue(forKey: session) else { return }
        let wasOpen = gateway.unconfirmedBytes < Self.uploadWindowBytes
        while gateway.unconfirmedBytes < Self.uploadWindowBytes, !gateway.uploads.isEmpty {
            let (attempt, rest) = gateway.uploads.removeFirst()
            guard attempts[attempt]?.call != nil else { continue }
            let piece = rest.prefix(GatewayFrame.maximumPieceBytes)
            send(.body(Array(piece)), attempt, to: session, &tx)
            gateway.unconfirmedBytes += piece.count
            if piece.count < rest.count { gateway.uploads.append((attempt, rest.dropFirst(piece.count))) }
        }
        if wasOpen, gateway.unconfirmedBytes >= Self.uploadWindowBytes { tx.clients.notifyWhenEmptied(session) }
        pool.gateways[session] = gateway
    }

    private mutating func lose(_ session: SessionID, _ tx: inout Transaction) {
        guard let name = pool.gateways[session]?.announcement.name else { return }
        // A gateway stops the calls of a closed connection, but a silent one may not learn that it is closed.
        let isStopped = pool.silenceMs(of: session, tx) < Pool.asleepMs
        pool.remove(session, now: tx.now)
        for number in attempts.keys.sorted() where attempts[number]?.target.gateway == session {
            giveUp(number, "the gateway \(name.shown) has disconnected", isStopped: isStopped, &tx)
        }
        tx.wake(Self.listKey)
        isDirty = true
    }

    // MARK: - Following the node

    package static let interests = Interests(
        documents: [.budget, .lockedBudget, .modelLimit, .lockedModelLimit, .ledger, .budgetSlots],
        occurrences: [.requests, .sessions, .output])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.budget, _), .document(.lockedBudget, _), .everything:
            (haveBudgetsChanged, isDirty, limits.hasChanged) = (true, true, true)
        case .document(.modelLimit, _), .document(.lockedModelLimit, _): limits.hasChanged = true
        case .document(.ledger, _), .document(.budgetSlots, _): isDirty = true
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .abandoned(let id):
            // The engine has refused the request if the caller's rights have changed, but it cannot end a stream.
            if calls[id]?.isStreaming == true { tx.clients.endRelay(id, isComplete: false) }
            remove(id, &tx)
        case .closing(let id):
            // A client that times out closes its side of the connection. End the call, to stop the billing.
            fail(id, CallError(.unavailable("the client has closed its connection")), &tx)
        case .closed(let session, _): lose(session, &tx)
        case .emptied(let session):
            pool.gateways[session]?.unconfirmedBytes = 0
            upload(to: session, &tx)
        case .membersChanged: (limits.hasChanged, isDirty) = (true, true)
        case .leaving where !calls.isEmpty:
            isLeaving = true
            tx.clients.postponeLeaving(to: tx.now.advanced(milliseconds: Self.queueMs), for: Self.self)
        case .stopping(let reason):
            for id in calls.keys.sorted(by: { $0.rawValue < $1.rawValue }) {
                fail(id, CallError(.unavailable("\(reason); call another node")), &tx)
            }
            for (number, attempt) in attempts.sorted(by: { $0.key < $1.key }) {
                giveUp(number, reason, isStopped: pool.silenceMs(of: attempt.target.gateway, tx) < Pool.asleepMs, &tx)
            }
            do throws(NodeError) { try tx.with(Spending.self) { try $0.handOver(&$1) } } catch {
                tx.report(error, while: "moving shares of budgets to a peer")
            }
        default: break
        }
    }

    package static let background: [BackgroundWork<Self>] = [
        .decide { $0.grantPermits(&$1) },
        .serve(wake: { $0.wake }) { $0.serveCalls(&$1) },
    ]

    private mutating func grantPermits(_ tx: inout Transaction) {
        do throws(NodeError) { try limits.decide(&tx) } catch {
            tx.report(error, while: "granting permits for model calls")
        }
    }

    private mutating func serveCalls(_ tx: inout Transaction) {
        if exchange(&haveBudgetsChanged, with: false) { stopCallsWithoutBudget(&tx) }
        if let due = nextTick, due <= tx.now {
            (nextTick, isDirty) = (nil, true)
            checkGateways(&tx)
        }
        if exchange(&isDirty, with: false), !waiting.isEmpty { arrived = Array(waiting) }
        if !arrived.isEmpty { continueWaiting(exchange(&arrived, with: []), &tx) }
        if isLeaving, calls.isEmpty, exchange(&isLeaving, with: false) {
            tx.clients.postponeLeaving(to: tx.now, for: Self.self)
        }
        scheduleTick(tx)
    }

    mutating func scheduleTick(_ tx: borrowing Transaction) {
        guard !calls.isEmpty || !pool.gateways.isEmpty else { return }
        let pauseMs = calls.isEmpty ? Pool.asleepMs : Self.tickMs + UInt64(waiting.count / Self.callsPerPauseMs)
        nextTick = .earliest(nextTick, tx.now.advanced(milliseconds: pauseMs))
    }

    private mutating func checkGateways(_ tx: inout Transaction) {
        for session in pool.gateways.keys.sorted() {
            let silenceMs = pool.silenceMs(of: session, tx)
            if silenceMs >= Pool.lostMs || !Self.mayServe(session, tx) {
                tx.clients.end(session, code: 1_008, "the gateway has stopped responding, or has lost its grants")
            } else if silenceMs >= Pool.asleepMs {
                for number in attempts.keys.sorted() where attempts[number]?.target.gateway == session {
                    moveOn(from: number, &tx)
                }
            }
        }
    }

    /// Ends the running calls of budgets that were set to 0.
    private mutating func stopCallsWithoutBudget(_ tx: inout Transaction) {
        for (id, call) in calls.sorted(by: { $0.value.number < $1.value.number }) where call.isCharged {
            let allowances = (try? tx.allowances(for: call.payers, under: call.executions)) ?? []
            if let stop = allowances.lazy.compactMap(\.stop).first { fail(id, CallError(stop), &tx) }
        }
        for number in attempts.keys.sorted() where attempts[number]?.call == nil {
            if attempts[number]?.reservation?.isStopped(tx) == true { cancel(number, &tx) }
        }
    }

    package func levels(_ settings: NodeSettings) -> [Level] {
        let remedy = "add capacity at the providers, or spread the clients over more nodes"
        return [
            Level(name: "model_calls", used: openCalls.count, limit: Self.maximumCalls, remedy: remedy),
            Level(name: "model_call_bytes", used: openCalls.bytes, limit: Self.maximumBytes, remedy: remedy),
        ]
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("model_gateways", "Model gateways that are connected to this node.", pool.gateways.count)
        out.gauge("model_calls_open", "Model calls that have no complete response yet.", calls.count)
        out.gauge("model_calls_waiting", "Model calls that wait for a provider, a permit or a budget.", waiting.count)
        out.gauge(
            "model_call_bytes", "The size of the requests and responses that open model calls hold.", openCalls.bytes)
        out.gauge("model_permits", "Permits that count toward limits on model calls.", limits.permitCount)
        out.counter("model_calls_total", "Model calls that this node has accepted.", counters.calls)
        out.counter("model_calls_failed_total", "Model calls that ended with an error of this node.", counters.failed)
        out.counter("model_fallbacks_total", "Attempts that failed before their first token.", counters.fallbacks)
        out.counter("model_limited_total", "Model calls refused by a limit on concurrency or rate.", counters.overLimit)
        out.counter("budget_refused_total", "Model calls refused or stopped by a budget.", counters.overBudget)
    }
}
