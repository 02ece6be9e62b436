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
        enum Ending: String, CaseIterable {
            case complete, withoutUsage, overloaded
            /// The response is a stream, which the client leaves.
            case stopped
        }

        var agent = "", promptTokens = 0
        /// The most that the provider generates, if no cap is lower.
        var outputTokens = 0
        /// The request's length limit if it has one, and otherwise the model's.
        var maximumTokens = 0, hasLimit = false
        var durationMs: UInt64 = 10
        var ending = Ending.complete
        /// The task that the API key names.
        var task: String?
        /// For the client's own use.
        var number = 0

        static let fields: [JSONField<Self>] = [
            .computed("model", { _ in "m" }, .text), .field("agent", \.agent, .text),
            .field("prompt", \.promptTokens, .count), .field("output", \.outputTokens, .count),
            .field("duration", \.durationMs, .count), .field("ending", \.ending, .choice),
            .field("maximum", \.maximumTokens, .count), .flag("limited", \.hasLimit), .ifSet("task", \.task, .text),
            .field("number", \.number, .count),
        ]
    }

    struct Bill {
        let call: Call
        let tokens: Int
        let isCapped: Bool
        let source: Acknowledgement
        /// When the provider began and ended the call, in simulated microseconds.
        let began: UInt64, ends: UInt64
    }

    fileprivate struct Link {
        let life: Int, session: SessionID
        var calls: [UInt64: Call] = [:]
        /// The endings of the attempts that run until they are cancelled, and the requests that their clients will leave.
        var streams: [UInt64: GatewayFrame.Ending] = [:], readers: [RequestID] = []
        var hasHeartbeat = false
        /// For each attempt under a budget, the report to send if the link closes, and when its `end` was sent.
        var reports: [UInt64: (ending: GatewayFrame.Ending, sentAt: UInt64?)] = [:]
        var nextReportsAt: UInt64 = 0
    }

    /// The tokens that the gateway adds to those that it has seen of a stopped stream.
    static let margin = 5
    /// How long the gateway keeps a report after it has sent it, in case that the link closes.
    static let reportKeptUs: UInt64 = 5_000_000
    /// Session numbers lie between those of the subscribers and the request ids of workloads.
    fileprivate static let sessions: Range<UInt64> = 1 << 38..<1 << 39

    private(set) var bills: [Bill] = []
    /// Called for each new bill.
    var onBill: (Bill) throws(Violation) -> Void = { _ throws(Violation) in }
    /// Called when a node offers a call, and tells whether a budget covers it.
    var onOffer: (Call, _ isBudgeted: Bool) -> Void = { _, _ in }
    /// The reports of closed links, which all nodes receive.
    fileprivate var lateReports: [GatewayFrame.Ending] = []
    fileprivate var links: [Int: Link] = [:]
    fileprivate var lastSession = sessions.lowerBound

    fileprivate mutating func add(_ bill: Bill) { bills.append(bill) }

    fileprivate mutating func closeLink(to index: Int) {
        lateReports += links.removeValue(forKey: index)?.reports.sorted { $0.key < $1.key }.map(\.value.ending) ?? []
    }

    func isConnected(to node: Node) -> Bool { links[node.index]?.life == node.life }

    func billed(_ agent: String) -> Int { bills.reduce(0) { $0 + ($1.call.agent == agent ? $1.tokens : 0) } }
}

extension Cluster {
    /// The sessions of a node's clients and of its gateway.
    func openSessions(at node: Node) -> Int {
        node.sessions.count(where: \.isOpen) + (gateway.isConnected(to: node) ? 1 : 0)
    }

    /// Breaks the gateway's connection to a node, unless a client is about to leave a stream there.
    func disconnectGateway(from node: Node) {
        guard node.takesClients, let link = gateway.links[node.index], link.life == node.life, link.readers.isEmpty
        else { return }
        gateway.closeLink(to: node.index)
        feed(node, .sessionClosed(link.session))
    }

    /// Opens the gateway's connection to a node if there is none, and sends its routes and late reports.
    func connectGateway(to node: Node) {
        guard node.takesClients else { return }
        for other in nodes where !other.isRunning || !gateway.isConnected(to: other) {
            gateway.closeLink(to: other.index)
        }
        if gateway.links[node.index]?.life != node.life {
            gateway.lastSession += 1
            gateway.links[node.index] = SimulatedGateway.Link(life: node.life, session: SessionID(gateway.lastSession))
            feed(node, .sessionOpened(SessionID(gateway.lastSession), by: node.operatorCredential))
        }
        var announcement = Announcement()
        (announcement.name, announcement.models) = ("gateway", ["m": [ModelRoute(provider: "p", model: "m")]])
        announcement.retry.delaysMs = [100]
        gatewaySends([.announce(announcement)], 0, to: node.index, life: node.life)
        guard !gateway.lateReports.isEmpty, gateway.links[node.index]?.nextReportsAt ?? .max <= now else { return }
        gateway.links[node.index]?.nextReportsAt = now + 5_000_000
        gatewaySends(gateway.lateReports.map { .end($0) }, 0, to: node.index, life: node.life)
    }

    /// Calls the model as the call's agent, without waiting.
    func send(
        _ call: SimulatedGateway.Call, to node: Node,
        _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
    ) {
        guard node.takesClients else { return }
        connectGateway(to: node)
        if gateway.links[node.index]?.hasHeartbeat == false {
            gateway.links[node.index]?.hasHeartbeat = true
            eventQueue.add(.gateway(node: node.index, life: node.life, attempt: 0, frames: []), at: now + 500_000)
        }
        var credential = node.operatorCredential
        credential.agent = Name(call.agent)
        var request = Request.post("/v1/chat/completions")
        if let task = call.task { request = request.attaching(ModelKey.TaskReference(id: Name(task), token: nil)) }
        send(request, String(decoding: call.encoded(), as: UTF8.self), by: credential, to: node, handle)
    }

    /// Delivers frames of a node's gateway. Without frames, it is the heartbeat, at which clients also leave their streams.
    func gatewaySends(_ frames: [GatewayFrame], _ attempt: UInt64, to index: Int, life: Int) {
        guard let link = gateway.links[index], link.life == life, nodes[index].life == life, nodes[index].isRunning
        else { return }
        if frames.isEmpty {
            gateway.links[index]?.readers = []
            for id in link.readers {
                feed(nodes[index], .requestAbandoned(id))
                _ = respondToWorkload(id, Reply(status: 200), [])
            }
            let isNeeded = workloads.hasPendingRequests(at: index)
            gateway.links[index]?.hasHeartbeat = isNeeded
            if isNeeded { eventQueue.add(.gateway(node: index, life: life, attempt: 0, frames: []), at: now + 500_000) }
        }
        if case .end? = frames.last { gateway.links[index]?.reports[attempt]?.sentAt = now }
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
            } else if case .head = relayed.kind {
                gateway.links[node.index]?.readers.append(RequestID(relayed.connection))
            } else if gateway.links[node.index]?.session.rawValue == relayed.connection {
                for (attempt, frame) in (try? GatewayFrame.decode(relayed.bytes.span.bytes)) ?? [] {
                    gatewayReceives(frame, attempt, node)
                }
            }
            return true
        case .close(let id, _, _) where SimulatedGateway.sessions.contains(id.rawValue):
            if gateway.links[node.index]?.session == id { gateway.closeLink(to: node.index) }
            return true
        case .send(let id, _), .setChannel(let id, _), .notify(let id):
            return SimulatedGateway.sessions.contains(id.rawValue)
        default: return false
        }
    }

    private func gatewayReceives(_ frame: GatewayFrame, _ attempt: UInt64, _ node: Node) {
        func reply(_ frames: [GatewayFrame], afterMs: UInt64 = 1) {
            if case .end(let ending)? = frames.last { gateway.links[node.index]?.reports[attempt]?.ending = ending }
            eventQueue.add(
                .gateway(node: node.index, life: node.life, attempt: attempt, frames: frames), at: now + afterMs * 1_000
            )
        }
        var ending = gateway.links[node.index]?.reports[attempt]?.ending ?? GatewayFrame.Ending()
        switch frame {
        case .offer(let offer):
            guard offer.isBudgeted, let link = gateway.links[node.index] else { return }
            ending.receipt = Name("\(link.session.rawValue)-\(attempt)")
            var reports = link.reports.filter { ($0.value.sentAt ?? now) + SimulatedGateway.reportKeptUs > now }
            reports[attempt] = (ending, nil)
            gateway.links[node.index]?.reports = reports
        case .body(let bytes):
            guard let call = try? SimulatedGateway.Call.jsonType.read(stored: bytes, at: "a call") else {
                return fail("a request reaches its gateway unchanged", String(decoding: bytes, as: UTF8.self))
            }
            gateway.links[node.index]?.calls[attempt] = call
            var estimate = GatewayFrame.Estimate()
            (estimate.inputTokens, estimate.needsCap) = (call.promptTokens, !call.hasLimit)
            estimate.outputTokens = call.maximumTokens
            estimate.receipt = ending.receipt
            gateway.onOffer(call, ending.receipt != nil)
            reply([.estimate(estimate)])
        case .cancel:
            if gateway.links[node.index]?.calls.removeValue(forKey: attempt) != nil {
                reply([.end(ending)])
            } else if let ending = gateway.links[node.index]?.streams.removeValue(forKey: attempt) {
                reply([.end(ending)])
            }
        case .start(let cap):
            guard let call = gateway.links[node.index]?.calls.removeValue(forKey: attempt) else { return }
            func usage(_ output: Int) -> TokenUsage {
                TokenUsage(promptTokens: call.promptTokens, completionTokens: min(output, cap ?? call.maximumTokens))
            }
            let bill = SimulatedGateway.Bill(
                call: call, tokens: call.ending == .overloaded ? 0 : usage(call.outputTokens).total,
                isCapped: cap != nil,
                source: Acknowledgement(node: node.index, history: node.history, at: now), began: now,
                ends: now + call.durationMs * 1_000)
            gateway.add(bill)
            do throws(Violation) { try gateway.onBill(bill) } catch { fail(error.invariant, error.detail) }
            switch call.ending {
            case .complete: ending.usage = usage(call.outputTokens)
            case .withoutUsage: (ending.usage, ending.isEstimated) = (TokenUsage(), true)
            case .overloaded:
                ending.failure = AttemptFailure(.transient, "overloaded", status: 529)
                return reply([.end(ending)], afterMs: call.durationMs)
            case .stopped:
                (ending.usage, ending.isEstimated) = (usage(0), true)
                let bound = usage(call.outputTokens + SimulatedGateway.margin)
                ending.bound = bound
                gateway.links[node.index]?.reports[attempt]?.ending = ending
                gateway.links[node.index]?.streams[attempt] = ending
                return reply(
                    [.progress(bound), .head(.eventStream), .data(Array("data: {}\n\n".utf8))], afterMs: call.durationMs
                )
            }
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
