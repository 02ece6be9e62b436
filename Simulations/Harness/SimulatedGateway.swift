import Engine
import Gossip
import JSON
import ModelAPI
import NodeCore

/// The other end of the nodes' model calls: a gateway beside each node, and one provider that keeps a bill.
///
/// It speaks `GatewayFrame`, so the nodes run their production code for routing, limits and budgets. The provider bills
/// at most the estimate of a call, and keeps the bill of a call whose node has crashed.
struct SimulatedGateway {
    /// A client's request. Its body tells the provider how to behave.
    struct Call: JSONRecord {
        enum Ending: String, CaseIterable { case complete, withoutUsage, overloaded }

        var agent = "", promptTokens = 0
        /// The most that the provider generates, if no cap is lower.
        var outputTokens = 0
        var durationMs: UInt64 = 10
        var ending = Ending.complete
        /// When the gateway received it, in simulated microseconds. The node reserves it afterwards.
        var receivedAt: UInt64 = 0

        static let fields: [JSONField<Self>] = [
            .computed("model", { _ in "m" }, .text), .field("agent", \.agent, .text),
            .field("prompt", \.promptTokens, .count), .field("output", \.outputTokens, .count),
            .field("duration", \.durationMs, .count), .field("ending", \.ending, .choice),
        ]
    }

    struct Bill {
        let agent: String
        let tokens: Int
        /// Whether the node has capped the call, as it does under a budget.
        let isCapped: Bool
        let source: Acknowledgement
        /// When the gateway received the call, and when the provider began and ended it, in simulated microseconds.
        let received: UInt64, began: UInt64, ends: UInt64
    }

    fileprivate struct Link {
        let life: Int, session: SessionID
        var calls: [UInt64: Call] = [:]
        var hasHeartbeat = false
    }

    /// The cap that the gateway proposes. All simulated requests leave their length open.
    static let cap = 64
    /// Session numbers lie between those of the subscribers and the request ids of workloads.
    fileprivate static let sessions: Range<UInt64> = 1 << 38..<1 << 39

    private(set) var bills: [Bill] = []
    /// Called for each new bill.
    var onBill: (Bill) throws(Violation) -> Void = { _ throws(Violation) in }
    fileprivate var links: [Int: Link] = [:]
    fileprivate var lastSession = sessions.lowerBound

    fileprivate mutating func add(_ bill: Bill) { bills.append(bill) }

    func isConnected(to node: Node) -> Bool { links[node.index]?.life == node.life }

    func billed(_ agent: String) -> Int { bills.reduce(0) { $0 + ($1.agent == agent ? $1.tokens : 0) } }
}

extension Cluster {
    /// The sessions of a node's clients and of its gateway.
    func openSessions(at node: Node) -> Int {
        node.sessions.count(where: \.isOpen) + (gateway.isConnected(to: node) ? 1 : 0)
    }

    /// Calls the model as the call's agent, without waiting.
    func send(
        _ call: SimulatedGateway.Call, to node: Node,
        _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
    ) {
        guard node.takesClients else { return }
        if gateway.links[node.index]?.life != node.life {
            gateway.lastSession += 1
            gateway.links[node.index] = SimulatedGateway.Link(life: node.life, session: SessionID(gateway.lastSession))
            feed(node, .sessionOpened(SessionID(gateway.lastSession), by: node.operatorClaim))
        }
        var announcement = Announcement()
        (announcement.name, announcement.models) = ("gateway", ["m": [ModelRoute(provider: "p", model: "m")]])
        announcement.retry.delaysMs = [100]
        gatewaySends([.announce(announcement)], 0, to: node.index, life: node.life)
        if gateway.links[node.index]?.hasHeartbeat == false {
            gateway.links[node.index]?.hasHeartbeat = true
            eventQueue.add(.gateway(node: node.index, life: node.life, attempt: 0, frames: []), at: now + 500_000)
        }
        var claim = node.operatorClaim
        claim.agent = Name(call.agent)
        send(
            .post("/v1/chat/completions"), String(decoding: call.encoded(), as: UTF8.self), by: claim, to: node, handle)
    }

    /// Delivers frames of a node's gateway. Without frames, it is the heartbeat.
    func gatewaySends(_ frames: [GatewayFrame], _ attempt: UInt64, to index: Int, life: Int) {
        guard let link = gateway.links[index], link.life == life, nodes[index].life == life, nodes[index].isRunning
        else { return }
        if frames.isEmpty {
            let isNeeded = workloads.hasPendingRequests(at: index)
            gateway.links[index]?.hasHeartbeat = isNeeded
            if isNeeded { eventQueue.add(.gateway(node: index, life: life, attempt: 0, frames: []), at: now + 500_000) }
        }
        var message: [UInt8] = []
        for frame in frames.isEmpty ? [.status([:])] : frames { frame.encode(attempt: attempt, into: &message) }
        feed(nodes[index], .sessionBinary(link.session), message)
    }

    /// Carries out an effect if it is for a gateway or for the client of a model call.
    func carryOutForGateway(_ effect: Effect, _ node: Node) -> Bool {
        switch effect {
        case .relay(let relayed):
            if case .response(let status, _) = relayed.kind {
                _ = respondToWorkload(RequestID(relayed.connection), Reply(status: status), relayed.bytes[...])
            } else if gateway.links[node.index]?.session.rawValue == relayed.connection {
                for (attempt, frame) in (try? GatewayFrame.decode(relayed.bytes.span.bytes)) ?? [] {
                    gatewayReceives(frame, attempt, node)
                }
            }
            return true
        case .close(let id, _, _) where SimulatedGateway.sessions.contains(id.rawValue):
            if gateway.links[node.index]?.session == id { gateway.links[node.index] = nil }
            return true
        case .send(let id, _), .setChannel(let id, _), .notify(let id):
            return SimulatedGateway.sessions.contains(id.rawValue)
        default: return false
        }
    }

    private func gatewayReceives(_ frame: GatewayFrame, _ attempt: UInt64, _ node: Node) {
        func reply(_ frames: [GatewayFrame], afterMs: UInt64 = 1) {
            eventQueue.add(
                .gateway(node: node.index, life: node.life, attempt: attempt, frames: frames), at: now + afterMs * 1_000
            )
        }
        switch frame {
        case .body(let bytes):
            guard let call = try? SimulatedGateway.Call.jsonType.read(stored: bytes, at: "a call") else {
                return fail("a request reaches its gateway unchanged", String(decoding: bytes, as: UTF8.self))
            }
            gateway.links[node.index]?.calls[attempt] = call
            gateway.links[node.index]?.calls[attempt]?.receivedAt = now
            var estimate = GatewayFrame.Estimate()
            (estimate.inputTokens, estimate.needsCap) = (call.promptTokens, true)
            estimate.outputTokens = call.outputTokens == 0 ? 0 : SimulatedGateway.cap
            reply([.estimate(estimate)])
        case .cancel:
            if gateway.links[node.index]?.calls.removeValue(forKey: attempt) != nil {
                reply([.end(GatewayFrame.Ending())])
            }
        case .start(let cap):
            guard let call = gateway.links[node.index]?.calls.removeValue(forKey: attempt) else { return }
            var ending = GatewayFrame.Ending()
            guard call.ending != .overloaded else {
                ending.failure = AttemptFailure(.transient, "overloaded", status: 529)
                return reply([.end(ending)], afterMs: call.durationMs)
            }
            let usage = TokenUsage(
                promptTokens: call.promptTokens, completionTokens: min(call.outputTokens, cap ?? .max))
            let bill = SimulatedGateway.Bill(
                agent: call.agent, tokens: usage.total, isCapped: cap != nil,
                source: Acknowledgement(node: node.index, history: node.history, at: now), received: call.receivedAt,
                began: now,
                ends: now + call.durationMs * 1_000)
            gateway.add(bill)
            do throws(Violation) { try gateway.onBill(bill) } catch { fail(error.invariant, error.detail) }
            (ending.usage, ending.isEstimated) = call.ending == .complete ? (usage, false) : (TokenUsage(), true)
            reply([.head(GatewayFrame.Head()), .data(Array("{}".utf8)), .end(ending)], afterMs: call.durationMs)
        default: break
        }
    }

    /// Makes calls of `tokens` each at a node until one is refused or `most` are spent. Returns the tokens that were
    /// billed, and the last response.
    @discardableResult
    func spend(
        as agent: String = "ada", at node: Int, tokens: Int = 50, most: Int = 10_000
    ) throws(Violation) -> (tokens: Int, last: Response?) {
        let before = gateway.billed(agent)
        var last: Response?
        while gateway.billed(agent) - before < most, last?.isSuccess ?? true {
            last = nil
            send(SimulatedGateway.Call(agent: agent, promptTokens: tokens), to: nodes[node]) { last = $0 }
            for _ in 0..<100 where last == nil { try run(milliseconds: 100) }
            guard last != nil else { throw Violation("a model call gets a response", "node \(node) sent none in 10 s") }
        }
        return (gateway.billed(agent) - before, last)
    }
}
