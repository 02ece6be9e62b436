import CRDT
import Gossip

/// One logical event. Several nodes may have accepted a copy of it.
struct PostedEvent {
    let key: PostedID
    let scope: String
    let parents: [Int]
    /// The posted body. `otherBody` is a conflicting body that was posted under the same id.
    let body: [UInt8]
    var otherBody: [UInt8]?
    /// The successful responses that agents have received.
    var acknowledgements: [Acknowledgement] = []
    /// Those among them with the status 200, which have stored no copy.
    var repeats: Set<Acknowledgement> = []
    /// For each copy that a node is known to have stored: that node, and the entries that it had applied.
    var stored: [(node: Int, read: VersionVector)] = []
    /// The number of nodes that accepted the event as new, whether or not their response arrived.
    var copies = 0
    /// The simulated time of the first request.
    var requestedAt: UInt64?
    /// The number of requests that nodes received for the event, and the number that they refused.
    var offers = 0
    var refusals = 0
    /// Whether every request for the event was refused.
    var isRefused: Bool { offers > 0 && offers == refusals }
    /// Whether the event certainly has exactly one copy. A second request could have created one without a response.
    var isOne: Bool { copies == 1 && offers <= 1 }
    var traits = Traits()
    /// Whether this is a bus event. Its `scope` is then a topic.
    var isBus: Bool { traits.isBus }
}

/// A node's acknowledgement of a write. `Cluster.survives` decides whether the write must still exist.
struct Acknowledgement: Hashable, Sendable {
    let node: Int
    /// The acknowledging node's count of state losses (`Node.history`). If it has risen since, the node may have lost
    /// the write.
    let history: Int
    /// The guaranteed number of machines that have stored a copy, including that of the acknowledging node.
    var copies = 1
    /// The earliest simulated time at which a copy can have been written.
    var at: UInt64 = 0
    /// A time at which the write had certainly been made, if one is known.
    var confirmedAt = UInt64.max
}

/// The history of all events and graph writes in a run, with their acknowledgements. Checkers compare the nodes against
/// it. An event's index in `postings` is called its `place` throughout the simulator.
struct WriteHistory {
    private(set) var postings: [PostedEvent] = []
    private var places: [PostedID: Int] = [:]
    var graph = GraphHistory()

    subscript(_ place: Int) -> PostedEvent {
        get { postings[place] }
        set { postings[place] = newValue }
    }

    /// Returns the scope without copying the whole record, because every delivery needs it.
    func scope(of place: Int) -> String { postings[place].scope }

    func traits(of place: Int) -> Traits { postings[place].traits }

    /// The index of the event with this id; nil if it was never posted.
    func place(of key: PostedID) -> Int? { places[key] }

    /// Adds an event before it is posted, and returns its index.
    mutating func add(_ posting: PostedEvent) -> Int {
        places[posting.key] = postings.count
        postings.append(posting)
        return postings.count - 1
    }
}
