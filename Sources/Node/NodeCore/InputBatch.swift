/// The inputs of clients that have shared the core's work since it last ran in full (`NodeCore.add`).
///
/// The limits bound the time for which peers wait for the entries of a batch, and services for its events.
struct InputBatch: Sendable {
    private static var maximumInputs: Int { 256 }
    private static var maximumBytes: Int { 256 << 10 }

    private(set) var inputs = 0
    private var bytes = 0

    var isEmpty: Bool { inputs == 0 }
    /// Whether the engine collects the entries for the peers. It starts with the second input, so a single request has no
    /// overhead, and its entries are not delayed.
    var isBurst: Bool { inputs > 1 }

    func hasRoom(forBytes added: Int) -> Bool {
        isEmpty || inputs < Self.maximumInputs && bytes + added <= Self.maximumBytes
    }

    mutating func add(bytes added: Int) { (inputs, bytes) = (inputs + 1, bytes + added) }
}

extension NodeCore {
    /// How far a request has come after `add`.
    package enum Progress: Equatable, Sendable {
        /// The reply has its place in the order of its connection, although it may still wait for the disk or for its ack
        /// level. The next request may follow with the same id. `bytes` is the size of the body, or 0 if the core counts
        /// that against a limit of its own.
        case answered(bytes: Int)
        /// The request waits, or the input was no request. No request with the same id may follow before the reply.
        case unanswered
        /// The input of a stream has added to many writes that wait for copies. Read no more from that stream until it is
        /// sent a message.
        case congested
    }
}
