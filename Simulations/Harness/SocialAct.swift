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
import Tasks

/// Something that an agent does among others: with manifests, chats, turns, tasks and shared context.
struct SocialAct: Sendable {
    enum What: Equatable, Sendable {
        /// Introduces an agent, or says again who it is.
        case introduce(Int)
        case retire(Int)
        /// Writes its place in the ledger into one member of an agent's profile.
        case profile(Int, key: Int)
        case makeChat(String)
        /// Sets how long turns last in a chat.
        case rules(chat: String)
        /// Brings an agent in; where it is a member by what the node knows, its role changes.
        case bringIn(chat: String, Int, role: String)
        case takeOut(chat: String, Int)
        case say(chat: String, Int, id: String)
        case ask(chat: String, Int)
        case release(chat: String, Int)
        case post(task: String)
        case claim(task: String, Int)
        case complete(task: String, Int, token: Int)
        case fail(task: String, Int, token: Int)
        /// Writes its place in the ledger into shared context.
        case context(key: Int)
        /// Begins a value in shared context that has parts.
        case makeParts
        /// Writes its place in the ledger into one part of that value.
        case part(key: Int)
        /// Writes its place in the ledger under two keys of shared context, in one batch.
        case pair
        /// The operator gives an agent credits.
        case grant(Int, id: String)
        /// An agent pays another one.
        case pay(Int, Int, amount: Int, id: String)
        /// Sends a message to an agent, or to all who have a mailbox.
        case send(from: Int, to: Int?, id: String, priority: Int?)
        /// Takes so many messages from an agent's mailbox.
        case take(Int, most: Int)
    }

    let what: What

    /// An agent's id.
    static func name(_ agent: Int) -> String { "agent-\(agent)" }
    /// What every agent of this world can do.
    static let skill = "digging"
    static let namespace = "lab"
    /// Keys that are only written together.
    static let pairs = "pairs"
    static let pair = ["left", "right"]
    /// The key of shared context whose value has parts.
    static let parts = "parts"

    /// What is asked; everything is asked by whoever operates the nodes, but for what agents do themselves.
    var request: Request {
        return switch what {
        case .introduce(let agent): .put("/api/agents/\(Self.name(agent))")
        case .retire(let agent): .delete("/api/agents/\(Self.name(agent))")
        case .profile(let agent, _): .patch("/api/agents/\(Self.name(agent))")
        case .makeChat: .post("/api/chats")
        case .bringIn(let chat, let agent, _): .put("/api/chats/\(chat)/members/\(Self.name(agent))")
        case .takeOut(let chat, let agent): .delete("/api/chats/\(chat)/members/\(Self.name(agent))")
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

    /// Only whoever has the cluster's key grants credits.
    var needsOperator: Bool { if case .grant = what { true } else { false } }

    /// The request's body at this place of the ledger.
    func body(_ place: Int) -> [UInt8] {
        let text: String
        switch what {
        case .introduce(let agent):
            text =
                #"{"status":"active","available_resources":["\#(Self.skill)"],"public_profile":{"name":"\#(agent)"}}"#
        case .retire, .takeOut, .take: text = ""
        case .profile(_, let key): text = #"{"public_profile":{"k\#(key)":\#(place)}}"#
        case .makeChat(let chat):
            let all = Society.agents.map { "\"\(Self.name($0))\"" }.joined(separator: ",")
            text = #"{"id":"\#(chat)","chat_type":"group","created_by":"\#(Self.name(0))","participants":[\#(all)]}"#
        case .rules: text = #"{"slot_ms":\#(Society.slotMs)}"#
        case .bringIn(_, _, let role): text = #"{"role":"\#(role)"}"#
        case .say(_, let agent, let id):
            text = #"{"id":"\#(id)","from":"\#(Self.name(agent))","content":"\#(place)"}"#
        case .ask(_, let agent), .release(_, let agent): text = #"{"agent_id":"\#(Self.name(agent))"}"#
        case .post(let task):
            text =
                #"{"id":"\#(task)","created_by":"\#(Self.name(0))","description":"d","skills_required":["\#(Self.skill)"],"#
                + #""lease_ms":\#(Society.leaseMs),"retry_ms":200,"max_attempts":100"#
                + (task.hasPrefix(Society.paid) ? #","reward":\#(Society.reward)}"# : "}")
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
        case .grant(_, let id): text = #"{"amount":\#(Society.grant),"id":"\#(id)"}"#
        case .pay(_, let other, let amount, let id):
            text = #"{"to":"\#(Self.name(other))","amount":\#(amount),"id":"\#(id)"}"#
        case .send(let from, let to, let id, let priority):
            text =
                #"{"id":"\#(id)","sender":"\#(Self.name(from))","receiver":"\#(to.map(Self.name) ?? "broadcast")","#
                + #""message_type":"query","content":\#(place),"priority":\#(priority.map { "\($0)" } ?? "null")}"#
        }
        return Array(text.utf8)
    }

    /// Whether it may be asked for again elsewhere.
    var isRepeatable: Bool {
        switch what {
        case .introduce, .profile, .makeChat, .rules, .say, .post, .context, .makeParts, .part, .pair, .bringIn,
            .takeOut, .send, .grant, .pay:
            true
        case .retire, .ask, .release, .claim, .complete, .fail, .take: false
        }
    }
}

/// A document's field that social acts write, and what the last of them says.
enum SocialField: Hashable, Sendable {
    case profile(Int, key: Int)
    case context(key: Int)
    /// Whether an agent is a member of a chat.
    case member(chat: String, Int)
}

/// A social act that a node said yes to.
struct SocialDone: Sendable {
    let place: Int
    let status: UInt16
    let stamp: HybridTimestamp?
    /// When, in microseconds since the world began.
    let at: UInt64
    let holder: Acknowledgement
}

/// The agents of a world as a society, with dice of their own, and all that they ever did.
struct Society: Sendable {
    /// Those who are there; the last one comes and goes.
    static let agents = 0..<4
    static let passing = 3
    static let chats = ["lab", "court"]
    static let keys = 3
    static let tasks = 12
    /// What the names of tasks begin with that pay something, and how much that is.
    static let paid = "paid"
    static let reward = 5
    static let grant = 20
    /// How long claims last unless they are renewed, in milliseconds.
    static let leaseMs = 4_000
    /// How long turns last: all who wait have had theirs when claims are over.
    static let slotMs = 1_000

    private(set) var acts: [SocialAct] = []
    private(set) var done: [SocialDone] = []
    /// How many nodes that were given an act have not answered; they may have died.
    private var open: [Int: Int] = [:]
    /// When each act was first given to a node, in microseconds since the world began.
    private(set) var firstAskedAt: [Int: UInt64] = [:]
    /// Acts that several nodes were given.
    private(set) var twins: Set<Int> = []
    /// Acts of which a node said that it could not tell in time.
    private var doubtful: Set<Int> = []
    /// Acts that are done or not, and nobody knows when.
    var unanswered: [Int] { doubtful.union(open.keys).sorted() }
    /// Tokens that agents hold, by task.
    var claims: [String: (agent: Int, token: Int)] = [:]
    /// The last claim on each task that a node said yes to.
    var leases: [String: Lease] = [:]
    /// Whose turn each token was, by chat and by the node that granted it.
    var turns: [Turn: String] = [:]
    var mail = Mail()

    struct Lease: Sendable {
        let agent: Int
        let token: Int
        /// As the answer has it.
        let until: String
        /// When the node answered, in microseconds since the world began.
        let at: UInt64
    }

    struct Turn: Hashable, Sendable {
        let chat: String
        let node: Int
        let life: Int
        let token: Int
    }
    /// Messages that are there in the end.
    var messageCount: Int?
    private var dice: Dice
    private var posted = 0
    /// The market has dice of its own, so that the others do what they did before there was one.
    private var market: Dice
    private var paidTasks = 0

    init(dice: Dice, market: Dice) { (self.dice, self.market) = (dice, market) }

    /// What somebody does on the market, if anything.
    mutating func nextDeal() -> SocialAct.What? {
        func roll(_ bound: Int) -> Int { Int(market.below(UInt64(bound))) }
        let id = EventKey(&market).text
        let (agent, other) = (roll(Society.agents.count), roll(Society.agents.count))
        switch roll(24) {
        case 0: return .grant(agent, id: id)
        case 1...5: return agent == other ? nil : .pay(agent, other, amount: 1 + roll(15), id: id)
        case 6:
            paidTasks += 1
            return .post(task: "\(Society.paid)-\(paidTasks)")
        case 7, 8: return paidTasks == 0 ? nil : .claim(task: "\(Society.paid)-\(1 + roll(paidTasks))", agent)
        default: return nil
        }
    }

    /// Enters what is about to be asked for.
    mutating func add(_ what: SocialAct.What) -> Int {
        if case .send(_, _, let id, _) = what { mail.letters[id] = acts.count }
        acts.append(SocialAct(what: what))
        return acts.count - 1
    }

    /// A node answered. One that refused has done nothing; whoever waits in vain for others has.
    mutating func answered(
        _ place: Int, _ status: UInt16, _ stamp: HybridTimestamp?, at: UInt64, by holder: Acknowledgement
    ) {
        if status < 300 {
            done.append(SocialDone(place: place, status: status, stamp: stamp, at: at, holder: holder))
        }
        // Asked of several nodes, another one may still have done it.
        open[place] = open[place].flatMap { $0 > 1 ? $0 - 1 : nil }
        // Then nothing was taken.
        if case .take = acts[place].what { return }
        if status >= 500 { doubtful.insert(place) }
    }

    /// A node is given an act.
    mutating func ask(_ place: Int, at now: UInt64) -> SocialAct {
        open[place, default: 0] += 1
        if firstAskedAt[place] == nil { firstAskedAt[place] = now } else { twins.insert(place) }
        return acts[place]
    }

    mutating func roll(_ bound: Int) -> Int { Int(dice.below(UInt64(bound))) }

    /// What the world begins with.
    static let founding: [SocialAct.What] =
        agents.map { .introduce($0) } + chats.map { .makeChat($0) } + chats.map { .rules(chat: $0) } + [.makeParts]

    /// What somebody does next.
    mutating func next() -> SocialAct.What {
        let agent = roll(Society.agents.count)
        let chat = Society.chats[roll(Society.chats.count)]
        // The maker of the chats stays in them.
        let other = 1 + roll(Society.agents.count - 1)
        switch roll(40) {
        case 0: return roll(3) == 0 ? .retire(Society.passing) : .introduce(Society.passing)
        case 1...3: return .profile(roll(Society.agents.count - 1), key: roll(Society.keys))
        case 4, 5: return .bringIn(chat: chat, other, role: ["member", "admin", "guest"][roll(3)])
        case 6: return .takeOut(chat: chat, other)
        case 7...11: return .say(chat: chat, agent, id: newID())
        case 12, 13: return .ask(chat: chat, agent)
        case 14: return .release(chat: chat, agent)
        case 15, 16:
            guard posted < Society.tasks else { return .claim(task: task(), agent) }
            posted += 1
            return .post(task: "task-\(posted)")
        case 17, 18: return .claim(task: task(), agent)
        case 19, 20:
            guard let (task, claim) = held() else { return .claim(task: task(), agent) }
            return .complete(task: task, claim.agent, token: claim.token)
        case 21:
            guard let (task, claim) = held() else { return .claim(task: task(), agent) }
            return .fail(task: task, claim.agent, token: claim.token)
        // Whoever has a task wants to keep it.
        case 22, 23:
            guard let (task, claim) = held() else { return .claim(task: task(), agent) }
            claims[task] = claim
            return .claim(task: task, claim.agent)
        case 24: return .part(key: roll(Society.keys))
        case 38, 39: return .pair
        case 27...32:
            let priority = roll(2) == 0 ? roll(11) : nil
            return .send(from: agent, to: roll(4) == 0 ? nil : self.agent(), id: newID(), priority: priority)
        case 33...37: return .take(agent, most: [1, 3, 1_000][roll(3)])
        default: return .context(key: roll(Society.keys))
        }
    }

    private mutating func agent() -> Int { roll(Society.agents.count) }

    private mutating func newID() -> String { EventKey(&dice).text }

    private mutating func task() -> String { "task-\(1 + roll(max(1, posted)))" }

    /// A task that somebody has claimed, and may have lost since.
    private mutating func held() -> (String, (agent: Int, token: Int))? {
        guard !claims.isEmpty else { return nil }
        let task = claims.keys.sorted()[roll(claims.count)]
        return claims.removeValue(forKey: task).map { (task, $0) }
    }
}
