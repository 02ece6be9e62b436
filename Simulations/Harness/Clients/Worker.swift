import CRDT
import Engine
import Gossip

/// A consumer that shares jobs with other consumers. It finishes most jobs, nacks or ignores some, and moves between
/// nodes.
final class Worker {
    enum Kind {
        /// A consumer of a queue group, on a WebSocket.
        case group
        /// One of the clients of a Soorma agent, with an event stream.
        case soorma
        /// A WebSocket or an event stream that a scenario drives by itself.
        case scripted

        /// The filter that all workers of this kind share.
        var interest: Interest { self == .group ? WorkerPool.jobs : WorkerPool.requests }
    }

    let number: Int
    let kind: Kind
    var rng: SeededRandom
    var session: Session?
    /// The number of connections so far, which identifies the current one.
    private(set) var connections = 0
    /// Whether a connection attempt is scheduled.
    var isConnecting = false
    /// The unfinished jobs: their places and their delivery times.
    var held: [(place: Int, at: UInt64)] = []
    /// The time of the last heartbeat on the event stream.
    var heartbeatAt: UInt64 = 0
    /// The frames that a scripted worker has received and its scenario has not yet read.
    var frames: [JSON] = []
    /// Whether `frames` also gets the broadcasts of its channel, which carry an agent's chat messages.
    var readsBroadcasts = false

    init(number: Int, kind: Kind, rng: SeededRandom) {
        self.number = number
        self.kind = kind
        self.rng = rng
    }

    func roll(_ bound: Int) -> Int { Int(rng.below(UInt64(bound))) }

    func connected(_ session: Session, at now: UInt64) {
        self.session = session
        connections += 1
        heartbeatAt = now
    }

    /// Closes the connection and abandons the unfinished jobs.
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
        /// In microseconds since the start of the run.
        let at: UInt64
    }

    /// The log entry from which the job was first delivered. If two nodes accepted the same event id, the other entry
    /// counts its attempts separately.
    let entry: EntryName
    var deliveries: [Delivery] = []
    /// The processes that have confirmed an `ack`.
    var confirmedBy: Set<Process> = []
    /// The nodes whose `GET /api/groups/crew` has shown the event as finished, each with the first such response.
    var knownAt: [Int: Acknowledgement] = [:]
}

/// The workers of a run, and the history of their jobs.
struct WorkerPool {
    static let name = "crew"
    /// The filter of the queue group, and the filter of the Soorma agent.
    static let jobs = Interest(topic: "tasks.>")
    static let requests = Interest(topic: "action-requests")
    /// The `max_in_flight` and the ack deadline of the group's consumers.
    static let maxInFlight = 3
    static let deadlineMs: UInt64 = 1_000

    private(set) var workers: [Worker]
    var rng: SeededRandom
    /// The confirmed subscriptions of workers. Jobs that are published after one of them must be finished.
    var foundings: [(kind: Worker.Kind, by: Acknowledgement, read: VersionVector)] = []
    /// The time of the last time jump that expired the Soorma agent's queue group. Such a group is deleted after an
    /// hour without a client.
    var soormaExpiredAt: UInt64 = 0
    /// The places of the delivered jobs.
    var handedOut: Set<Int> = []
    /// The jobs that a group consumer has acknowledged, or that were dead-lettered.
    var done: Set<Int> = []
    /// Maps the place of each Soorma response to that of its request.
    var responses: [Int: Int] = [:]
    /// The history of each job of the queue group, by place.
    var histories: [Int: JobHistory] = [:]
    /// The last time at which faults may have separated nodes, in microseconds, and the number of such faults by then.
    var separation: (at: UInt64?, faults: Int) = (nil, 0)

    init(rng: SeededRandom) {
        var rng = rng
        workers = [.group, .soorma, .group, .soorma].enumerated()
            .map { Worker(number: $0, kind: $1, rng: SeededRandom(seed: rng.next())) }
        self.rng = rng
    }

    mutating func roll(_ bound: Int) -> Int { Int(rng.below(UInt64(bound))) }
}
