/// Messages between agents: what was sent, and what was taken.
struct Mail: Sendable {
    /// A message as one agent gets it.
    struct Copy: Hashable, Sendable {
        let id: String
        let agent: Int
    }

    /// A message that a node said to have.
    struct Kept: Sendable {
        let copy: Copy
        let node: Int
        let history: Int
        /// When it said so, in microseconds since the world began.
        let at: UInt64
        /// How many entries the node had read when it received the request.
        let entriesRead: UInt64
    }

    /// The act that sent each message, by the message's id.
    var letters: [String: Int] = [:]
    /// The number of acts before the last jump of time.
    var actsBeforeJump = 0
    /// Messages to one agent that nodes said to have.
    var kept: [Kept] = []
    /// Who said that a message was taken.
    var taken: [Copy: [Acknowledgement]] = [:]
    /// The logs from which a message was taken. One that was sent twice is in two.
    var takenFrom: [Copy: Set<String>] = [:]
    /// The highest number that any node has read of each log, if logs are short.
    var heads: [UInt64: UInt64] = [:]
    /// The last requests for messages of each agent, and whether no other was made at about the same time.
    private var takes: [Int: [(call: Int, at: UInt64, isAlone: Bool)]] = [:]

    /// Messages may be kept aside for somebody for so long after the request, in microseconds. A link on which much was
    /// lost brings the question to the mailbox's coordinator seconds later.
    private static let reservedUs: UInt64 = 6_000_000

    /// A node is asked for an agent's messages.
    mutating func begin(_ call: Int, _ agent: Int, at now: UInt64) {
        var others = (takes[agent] ?? []).filter { $0.at + Mail.reservedUs > now }
        for place in others.indices { others[place].isAlone = false }
        takes[agent] = others + [(call, now, others.isEmpty)]
    }

    func wasAlone(_ call: Int, _ agent: Int) -> Bool {
        takes[agent]?.contains { $0.call == call && $0.isAlone } ?? false
    }
}
