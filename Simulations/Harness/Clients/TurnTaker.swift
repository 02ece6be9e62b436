import Engine
import Gossip
import JSON
import NodeCore

/// An agent that takes turns in a chat for as long as it runs: it waits for the turn, keeps it for one step, releases
/// it, and asks again. It joins the chat, or creates it, whenever its node does not know it as a member.
final class TurnTaker {
    enum State: Equatable {
        case joining
        case waiting
        case holding(token: Int)
        /// The agent has sent its release, which may have taken effect.
        case releasing(token: Int)
        case stopped
    }

    static let chat = "floor"
    /// Turns never expire during a run, so only presence can end the turn of an absent agent.
    static let slotMs = 86_400_000
    private static let waitMs: UInt64 = 2_000
    private static let requestTimeoutUs: UInt64 = 4_000_000

    let agent: ConnectedAgent
    private(set) var state = State.joining
    /// The number of turns that the agent has had, and the time at which it got the last one.
    private(set) var turns = 0
    private(set) var grantedAt: UInt64 = 0
    /// The message that the agent sends in its next turn, if any.
    var message: String?

    private unowned let cluster: Cluster
    private var tokens: Set<Int> = []
    /// The time of the request that has no response yet.
    private var pendingSince: UInt64?

    init(_ name: String, _ cluster: Cluster) { (agent, self.cluster) = (ConnectedAgent(name, cluster), cluster) }

    /// The token of the turn that the agent holds, if any.
    var token: Int? { if case .holding(let token) = state { token } else { nil } }

    /// Sends the agent's next request. Without a connection, it opens one at `fallback`.
    func step(orConnectTo fallback: Node?) {
        guard state != .stopped else { return }
        agent.poll(orConnectTo: fallback)
        guard agent.node != nil else { return pendingSince = nil }
        if let pendingSince, cluster.now < pendingSince + Self.requestTimeoutUs { return }
        switch state {
        case .joining: join()
        case .waiting: ask()
        case .holding(let token):
            // Another agent's release has just passed the turn on, and no checker has seen that yet.
            guard cluster.now > grantedAt else { return }
            if let message = exchange(&message, with: nil) {
                cluster.workloads.hasSentChatMessages = true
                agent.send(.post("/api/chats/\(Self.chat)/messages"), #"{"content":"\#(message)","token":\#(token)}"#)
            }
            release(token)
        case .releasing(let token): release(token)
        case .stopped: break
        }
    }

    /// Ends the agent's process. It neither releases its turn nor leaves the queue.
    func crash() {
        agent.disconnect()
        (state, pendingSince) = (.stopped, nil)
    }

    /// Starts a new process, which knows nothing of its predecessor's turn.
    func restart() { if state == .stopped { state = .joining } }

    private func join() {
        agent.register()
        agent.send(.post("/api/chats"), #"{"id":"\#(Self.chat)"}"#)
        request(.put("/api/chats/\(Self.chat)/members/\(agent.name)"), "{}") { [self] response in
            if response.isSuccess { state = .waiting }
        }
    }

    private func ask() {
        guard let node = agent.node else { return }
        // Read the rules first, because a turn keeps the duration with which it was granted.
        let rules = cluster.look(node, .get("/api/chats/\(Self.chat)/speaker")).flatMap { try? JSONReader.parse($0) }
        if let slot = rules?["slot_ms"], slot != .number(Double(Self.slotMs)) {
            cluster.send(.patch("/api/chats/\(Self.chat)/speaker"), #"{"slot_ms":\#(Self.slotMs)}"#, to: node)
        }
        request(.post("/api/chats/\(Self.chat)/speaker/request"), #"{"wait_ms":\#(Self.waitMs)}"#) { [self] response in
            if response.status == 403 || response.status == 404 { state = .joining }
            guard response.json["granted"] == .bool(true), let token = response.json["token"]?.number.map({ Int($0) })
            else { return }
            // A grant that the agent has already released is no new turn.
            guard tokens.insert(token).inserted else { return state = .releasing(token: token) }
            (state, turns, grantedAt) = (.holding(token: token), turns + 1, cluster.now)
            cluster.statistics.add(.turns)
        }
    }

    private func release(_ token: Int) {
        state = .releasing(token: token)
        request(.post("/api/chats/\(Self.chat)/speaker/release"), #"{"token":\#(token)}"#) { [self] response in
            if response.status < 500 { state = .waiting }
        }
    }

    /// Sends a request, and ignores its response if the agent has given it up by then.
    private func request(_ request: Request, _ body: String, _ handle: @escaping (Response) -> Void) {
        let sentAt = cluster.now
        pendingSince = sentAt
        agent.send(request, body) { [self] response in
            guard pendingSince == sentAt else { return }
            pendingSince = nil
            handle(response)
        }
    }
}
