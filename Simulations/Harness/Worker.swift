import CRDT
import Engine
import Gossip

/// Consumes events that are shared with others. It is done with most of them, gives some back, forgets others, and moves
/// on to other nodes.
final class Worker {
    enum Kind {
        /// A consumer of a queue group, on a WebSocket.
        case group
        /// One of the clients of a Soorma agent, with an event stream.
        case soorma
        /// A WebSocket or an event stream that a scenario drives by itself.
        case scripted

        /// The events that it shares with all of its kind.
        var interest: Interest { self == .group ? Crew.jobs : Crew.requests }
    }

    let number: Int
    let kind: Kind
    var dice: Dice
    var session: Session?
    /// How often it has connected.
    private(set) var connections = 0
    /// Its next attempt to connect is due.
    var isConnecting = false
    /// Events that it was given and has not answered: their places in the ledger, and when, in microseconds since the
    /// world began.
    var held: [(place: Int, at: UInt64)] = []
    /// When its node last said that a quiet stream lives.
    var heartbeatAt: UInt64 = 0
    /// The frames that a scripted worker has received and its scenario has not yet read.
    var frames: [JSON] = []

    init(number: Int, kind: Kind, dice: Dice) {
        self.number = number
        self.kind = kind
        self.dice = dice
    }

    /// A number below `bound`.
    func roll(_ bound: Int) -> Int { Int(dice.below(UInt64(bound))) }

    func connected(_ session: Session, at now: UInt64) {
        self.session = session
        connections += 1
        heartbeatAt = now
    }

    /// It is connected no longer, and forgets what it held.
    func disconnect() {
        session = nil
        held = []
    }
}

/// The deliveries and acknowledgements of one event, as the consumers of the queue group saw them.
struct JobHistory {
    /// One run of a node under one id.
    struct Process: Hashable {
        let node: Int
        let life: Int
        let replica: ReplicaID

        init(_ node: Node) { (self.node, life, replica) = (node.index, node.life, node.replica) }
    }

    struct Delivery {
        let attempt: Int
        let process: Process
        /// In microseconds since the world began.
        let at: UInt64
    }

    /// The entry of the first delivery. Another copy of the same id counts its attempts separately.
    let entry: EntryName
    var deliveries: [Delivery] = []
    /// The processes that have confirmed an `ack`.
    var confirmedBy: Set<Process> = []
    /// The nodes whose `GET /api/groups/crew` has shown the event as finished, each with the first such response.
    var knownAt: [Int: Acknowledgement] = [:]
}

/// The workers of a world, with dice of their own, and what became of the events that they share.
struct Crew {
    static let name = "crew"
    /// What the queue group is about, and what the Soorma agent is asked for.
    static let jobs = Interest(topic: "tasks.>")
    static let requests = Interest(topic: "action-requests")
    /// A consumer of the group holds so many events at once, each for so long, in milliseconds.
    static let mostHeld = 3
    static let deadlineMs: UInt64 = 1_000

    private(set) var workers: [Worker]
    var dice: Dice
    /// Nodes that said that events of a kind are shared from now on.
    var foundings: [(kind: Worker.Kind, by: Acknowledgement)] = []
    /// The time of the last jump that outlasted the hour for which a Soorma agent's group is kept without a client.
    var soormaExpiredAt: UInt64 = 0
    /// Events that were handed out, by their places in the ledger.
    var handedOut: Set<Int> = []
    /// Events that a consumer of the group was done with.
    var done: Set<Int> = []
    /// What clients of the Soorma agent answered, and to which request.
    var answers: [Int: Int] = [:]
    /// The history of each event of the queue group, by its place in the ledger.
    var histories: [Int: JobHistory] = [:]
    /// The last time at which faults may have separated nodes, in microseconds, and the number of such faults by then.
    var separation: (at: UInt64?, faults: Int) = (nil, 0)

    init(dice: Dice) {
        var dice = dice
        workers = [.group, .soorma, .group, .soorma].enumerated()
            .map { Worker(number: $0, kind: $1, dice: Dice(seed: dice.next())) }
        self.dice = dice
    }

    mutating func roll(_ bound: Int) -> Int { Int(dice.below(UInt64(bound))) }
}
