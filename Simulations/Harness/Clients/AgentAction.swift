import Accounts
import Agents
import Batch
import CRDT
import Chats
import Context
import Engine
import Gossip
import JSON
import Mailboxes
import NodeCore
import Work

/// An agent's request to the services for manifests, chats, turns, tasks, accounts, mailboxes or shared context. Most
/// written values are the action's own index, so a checker can tell which action produced a value.
struct AgentAction: Sendable {
    enum Kind: Equatable, Sendable {
        /// Creates or replaces an agent's manifest.
        case introduce(Int)
        case retire(Int)
        /// Writes one field of an agent's profile.
        case profile(Int, key: Int)
        case makeChat(String)
        /// Sets the duration of turns in a chat.
        case rules(chat: String)
        /// Adds an agent to a chat, or changes its role if the node already knows it as a participant.
        case addParticipant(chat: String, Int, role: String)
        case removeParticipant(chat: String, Int)
        case say(chat: String, Int, id: String)
        case ask(chat: String, Int)
        case release(chat: String, Int)
        case post(task: String)
        case claim(task: String, Int)
        case complete(task: String, Int, token: Int)
        case fail(task: String, Int, token: Int)
        /// Writes one key of shared context.
        case context(key: Int)
        /// Creates an empty object in shared context.
        case makeParts
        /// Patches one field of that object.
        case part(key: Int)
        /// Writes the same value to two context keys in one batch.
        case pair
        /// Grants credits to an agent, as the operator.
        case grant(Int, id: String)
        /// Transfers credits from the first agent to the second.
        case pay(Int, Int, amount: Int, id: String)
        /// Sends a message to one agent, or a broadcast if `to` is nil.
        case send(from: Int, to: Int?, id: String, priority: Int?)
        /// Takes up to `most` messages from an agent's mailbox.
        case take(Int, most: Int)
    }

    let operation: Kind

    static func name(_ agent: Int) -> String { "agent-\(agent)" }
    /// The skill that every simulated agent has.
    static let skill = "digging"
    static let namespace = "lab"
    /// The namespace of the two keys that `pair` writes.
    static let pairs = "pairs"
    static let pair = ["left", "right"]
    /// The context key of the object that `part` patches.
    static let parts = "parts"

    var request: Request {
        return switch operation {
        case .introduce(let agent): .put("/api/agents/\(Self.name(agent))")
        case .retire(let agent): .delete("/api/agents/\(Self.name(agent))")
        case .profile(let agent, _): .patch("/api/agents/\(Self.name(agent))")
        case .makeChat: .post("/api/chats")
        case .addParticipant(let chat, let agent, _): .put("/api/chats/\(chat)/members/\(Self.name(agent))")
        case .removeParticipant(let chat, let agent): .delete("/api/chats/\(chat)/members/\(Self.name(agent))")
        case .say(let chat, _, _): .post("/api/chats/\(chat)/messages")
        case .rules(let chat): .patch("/api/chats/\(chat)/speaker")
        case .ask(let chat, _): .post("/api/chats/\(chat)/speaker/request")
        case .release(let chat, _): .post("/api/chats/\(chat)/speaker/release")
        case .post: .post("/api/tasks")
        case .claim(let task, _): .post("/api/tasks/\(task)/claim")
        case .complete(let task, _, _): .post("/api/tasks/\(task)/complete")
        case .fail(let task, _, _): .post("/api/tasks/\(task)/fail")
        case .context(let key): .put("/api/context/\(Self.namespace)/k\(key)")
        case .makeParts: .put("/api/context/\(Self.namespace)/\(Self.parts)")
        case .part: .patch("/api/context/\(Self.namespace)/\(Self.parts)")
        case .pair: .post("/api/batch")
        case .grant(let agent, _): .post("/api/accounts/\(Self.name(agent))/grants")
        case .pay(let agent, _, _, _): .post("/api/accounts/\(Self.name(agent))/transfers")
        case .send: .post("/api/bus/messages")
        case .take(let agent, let most): .post("/api/bus/mailbox/\(Self.name(agent))/take", query: ["max": most])
        }
    }

    /// Only an operator may grant credits.
    var needsOperator: Bool { if case .grant = operation { true } else { false } }

    /// The request body for the action with this index.
    func body(_ place: Int) -> [UInt8] {
        let text: String
        switch operation {
        case .introduce(let agent):
            text =
                #"{"status":"active","available_resources":["\#(Self.skill)"],"public_profile":{"name":"\#(agent)"}}"#
        case .retire, .removeParticipant, .take: text = ""
        case .profile(_, let key): text = #"{"public_profile":{"k\#(key)":\#(place)}}"#
        case .makeChat(let chat):
            let all = Collaboration.agents.map { "\"\(Self.name($0))\"" }.joined(separator: ",")
            text = #"{"id":"\#(chat)","chat_type":"group","created_by":"\#(Self.name(0))","participants":[\#(all)]}"#
        case .rules: text = #"{"slot_ms":\#(Collaboration.slotMs)}"#
        case .addParticipant(_, _, let role): text = #"{"role":"\#(role)"}"#
        case .say(_, let agent, let id):
            text = #"{"id":"\#(id)","from":"\#(Self.name(agent))","content":"\#(place)"}"#
        case .ask(_, let agent), .release(_, let agent): text = #"{"agent_id":"\#(Self.name(agent))"}"#
        case .post(let task):
            text =
                #"{"id":"\#(task)","created_by":"\#(Self.name(0))","description":"d","skills_required":["\#(Self.skill)"],"#
                + #""lease_ms":\#(Collaboration.leaseMs),"retry_ms":200,"max_attempts":100"#
                + (task.hasPrefix(Collaboration.paid) ? #","reward":\#(Collaboration.reward)}"# : "}")
        case .claim(_, let agent): text = #"{"agent_id":"\#(Self.name(agent))"}"#
        case .complete(_, let agent, let token):
            text = #"{"agent_id":"\#(Self.name(agent))","token":\#(token),"result":\#(place)}"#
        case .fail(_, let agent, let token): text = #"{"agent_id":"\#(Self.name(agent))","token":\#(token)}"#
        case .context: text = #"{"value":\#(place),"agent_id":"a"}"#
        case .makeParts: text = #"{"value":{}}"#
        case .part(let key): text = #"{"value":{"k\#(key)":\#(place)}}"#
        case .pair:
            let writes = Self.pair.map {
                #"{"context":{"namespace":"\#(Self.pairs)","key":"\#($0)","value":\#(place),"agent_id":"a"}}"#
            }
            text = #"{"writes":[\#(writes.joined(separator: ","))]}"#
        case .grant(_, let id): text = #"{"amount":\#(Collaboration.grant),"id":"\#(id)"}"#
        case .pay(_, let other, let amount, let id):
            text = #"{"to":"\#(Self.name(other))","amount":\#(amount),"id":"\#(id)"}"#
        case .send(let from, let to, let id, let priority):
            text =
                #"{"id":"\#(id)","sender":"\#(Self.name(from))","receiver":"\#(to.map(Self.name) ?? "broadcast")","#
                + #""message_type":"query","content":\#(place),"priority":\#(priority.map { "\($0)" } ?? "null")}"#
        }
        return Array(text.utf8)
    }

    /// Whether the action is idempotent, so that it can be retried at another node.
    var isRepeatable: Bool {
        switch operation {
        case .introduce, .profile, .makeChat, .rules, .say, .post, .context, .makeParts, .part, .pair, .addParticipant,
            .removeParticipant, .send, .grant, .pay:
            true
        case .retire, .ask, .release, .claim, .complete, .fail, .take: false
        }
    }
}

/// A document field that actions write.
enum ActionField: Hashable, Sendable {
    case profile(Int, key: Int)
    case context(key: Int)
    /// Whether an agent is a member of a chat.
    case member(chat: String, Int)
}

/// An action that a node has acknowledged.
struct CompletedAction: Sendable {
    let place: Int
    let status: UInt16
    let stamp: HybridTimestamp?
    /// The simulated time of the response.
    let at: UInt64
    let holder: Acknowledgement
}

/// Generates the agents' actions, and records their history for the checkers.
struct Collaboration: Sendable {
    /// The numbers of the agents. The last one, `passing`, repeatedly retires and registers again.
    static let agents = 0..<4
    static let passing = 3
    static let chats = ["lab", "court"]
    static let keys = 3
    static let tasks = 12
    /// The name prefix of tasks that have a reward, and the amount of that reward.
    static let paid = "paid"
    static let reward = 5
    static let grant = 20
    /// The duration of a task's lease.
    static let leaseMs = 4_000
    /// The duration of a turn to speak in a chat. It is short enough that all waiting agents get their turn within
    /// `leaseMs`.
    static let slotMs = 1_000

    private(set) var acts: [AgentAction] = []
    private(set) var done: [CompletedAction] = []
    /// The number of unanswered requests for each action. Their nodes may have died.
    private var open: [Int: Int] = [:]
    /// By action and node: the node's version vector at the request of an addition, or at the response to a removal.
    var membershipViews: [Int: [Int: VersionVector]] = [:]
    /// The simulated time at which a node first received each action.
    private(set) var firstRequestedAt: [Int: UInt64] = [:]
    /// The actions that were sent more than once.
    private(set) var twins: Set<Int> = []
    /// The number of requests for grants that nodes have received, including repeated ones.
    private(set) var grantRequests = 0
    /// The actions that got a 5xx response, and may nevertheless have taken effect.
    private var doubtful: Set<Int> = []
    /// The actions with an unknown outcome.
    var unanswered: [Int] { doubtful.union(open.keys).sorted() }
    /// The fencing tokens that agents hold, by task.
    var claims: [String: (agent: Int, token: Int)] = [:]
    /// The last acknowledged claim of each task.
    var leases: [String: Lease] = [:]
    /// The speaker to whom each turn was granted.
    var turns: [Turn: String] = [:]
    var mail = Mail()

    struct Lease: Sendable {
        let agent: Int
        let token: Int
        /// The `lease_expires_at` field of the response.
        let until: String
        /// The simulated time of the response.
        let at: UInt64
    }

    struct Turn: Hashable, Sendable {
        let chat: String
        let node: Int
        let life: Int
        let token: Int
    }
    /// The number of chat and mailbox messages at the end of the run; nil if nodes may hold different ones.
    var messageCount: Int?
    private var rng: SeededRandom
    private var posted = 0
    /// A separate generator for credits and paid tasks, so that they do not change the other actions of a seed.
    private var market: SeededRandom
    private var paidTasks = 0

    init(rng: SeededRandom, market: SeededRandom) { (self.rng, self.market) = (rng, market) }

    /// Chooses a grant, a transfer or an action on a paid task; often returns nil.
    mutating func nextMarketAction() -> AgentAction.Kind? {
        func roll(_ bound: Int) -> Int { Int(market.below(UInt64(bound))) }
        let id = PostedID(&market).text
        let (agent, other) = (roll(Collaboration.agents.count), roll(Collaboration.agents.count))
        switch roll(24) {
        case 0: return .grant(agent, id: id)
        case 1...5: return agent == other ? nil : .pay(agent, other, amount: 1 + roll(15), id: id)
        case 6:
            paidTasks += 1
            return .post(task: "\(Collaboration.paid)-\(paidTasks)")
        case 7, 8: return paidTasks == 0 ? nil : .claim(task: "\(Collaboration.paid)-\(1 + roll(paidTasks))", agent)
        default: return nil
        }
    }

    /// Adds an action before it is sent, and returns its index.
    mutating func add(_ operation: AgentAction.Kind) -> Int {
        if case .send(_, _, let id, _) = operation { mail.letters[id] = acts.count }
        acts.append(AgentAction(operation: operation))
        return acts.count - 1
    }

    /// Whether the node that made an addition had certainly applied a removal.
    func hasSeen(_ removal: CompletedAction, _ addition: CompletedAction) -> Bool {
        guard let log = removal.stamp?.replica, let written = membershipViews[removal.place]?[removal.holder.node],
            let read = membershipViews[addition.place]?[addition.holder.node]
        else { return false }
        return read[log] >= written[log]
    }

    /// Records a response. A refused action has no effect, but one with a 5xx response may have been applied.
    mutating func answered(
        _ place: Int, _ status: UInt16, _ stamp: HybridTimestamp?, at: UInt64, by holder: Acknowledgement
    ) {
        if status < 300 {
            done.append(CompletedAction(place: place, status: status, stamp: stamp, at: at, holder: holder))
        }
        // If the action was sent to several nodes, another one may still apply it.
        open[place] = open[place].flatMap { $0 > 1 ? $0 - 1 : nil }
        // A failed `take` removes no messages.
        if case .take = acts[place].operation { return }
        if status >= 500 { doubtful.insert(place) }
    }

    /// Records that a node has received an action.
    mutating func ask(_ place: Int, at now: UInt64) -> AgentAction {
        open[place, default: 0] += 1
        if case .grant = acts[place].operation { grantRequests += 1 }
        if firstRequestedAt[place] == nil { firstRequestedAt[place] = now } else { twins.insert(place) }
        return acts[place]
    }

    mutating func roll(_ bound: Int) -> Int { Int(rng.below(UInt64(bound))) }

    /// The setup actions, which create the agents, the chats and the context object.
    static let setup: [AgentAction.Kind] =
        agents.map { .introduce($0) } + chats.map { .makeChat($0) } + chats.map { .rules(chat: $0) } + [.makeParts]

    /// Chooses a random action.
    mutating func next() -> AgentAction.Kind {
        let agent = roll(Collaboration.agents.count)
        let chat = Collaboration.chats[roll(Collaboration.chats.count)]
        // Agent 0 has created the chats, and is never removed from them.
        let other = 1 + roll(Collaboration.agents.count - 1)
        switch roll(40) {
        case 0: return roll(3) == 0 ? .retire(Collaboration.passing) : .introduce(Collaboration.passing)
        case 1...3: return .profile(roll(Collaboration.agents.count - 1), key: roll(Collaboration.keys))
        case 4, 5: return .addParticipant(chat: chat, other, role: ["member", "admin", "guest"][roll(3)])
        case 6: return .removeParticipant(chat: chat, other)
        case 7...11: return .say(chat: chat, agent, id: newID())
        case 12, 13: return .ask(chat: chat, agent)
        case 14: return .release(chat: chat, agent)
        case 15, 16:
            guard posted < Collaboration.tasks else { return .claim(task: task(), agent) }
            posted += 1
            return .post(task: "task-\(posted)")
        case 17, 18: return .claim(task: task(), agent)
        case 19, 20:
            guard let (task, claim) = held() else { return .claim(task: task(), agent) }
            return .complete(task: task, claim.agent, token: claim.token)
        case 21:
            guard let (task, claim) = held() else { return .claim(task: task(), agent) }
            return .fail(task: task, claim.agent, token: claim.token)
        // Renew a claim.
        case 22, 23:
            guard let (task, claim) = held() else { return .claim(task: task(), agent) }
            claims[task] = claim
            return .claim(task: task, claim.agent)
        case 24: return .part(key: roll(Collaboration.keys))
        case 38, 39: return .pair
        case 27...32:
            let priority = roll(2) == 0 ? roll(11) : nil
            return .send(from: agent, to: roll(4) == 0 ? nil : self.agent(), id: newID(), priority: priority)
        case 33...37: return .take(agent, most: [1, 3, 1_000][roll(3)])
        default: return .context(key: roll(Collaboration.keys))
        }
    }

    private mutating func agent() -> Int { roll(Collaboration.agents.count) }

    private mutating func newID() -> String { PostedID(&rng).text }

    private mutating func task() -> String { "task-\(1 + roll(max(1, posted)))" }

    /// Removes and returns a random claim. Its lease may have expired.
    private mutating func held() -> (String, (agent: Int, token: Int))? {
        guard !claims.isEmpty else { return nil }
        let task = claims.keys.sorted()[roll(claims.count)]
        return claims.removeValue(forKey: task).map { (task, $0) }
    }
}
