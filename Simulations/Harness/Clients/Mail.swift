/// The history of the messages that agents have sent to mailboxes and taken from them.
struct Mail: Sendable {
    /// A message in the mailbox of one agent. A broadcast has a copy for each receiver.
    struct Copy: Hashable, Sendable {
        let id: String
        let agent: Int
    }

    /// A node's acknowledgement of a message.
    struct Kept: Sendable {
        let copy: Copy
        let node: Int
        let history: Int
        /// The simulated time of the acknowledgement.
        let at: UInt64
    }

    /// The default of `--mailbox-size`.
    static let mailboxSize = 1_000

    /// The index of the action that sent each message, by message id.
    var letters: [String: Int] = [:]
    /// The number of actions before the last time jump.
    var actsBeforeJump = 0
    /// The acknowledged direct messages.
    var kept: [Kept] = []
    /// The responses that delivered each message.
    var taken: [Copy: [Acknowledgement]] = [:]
    /// The logs from which each message was taken. A message that was sent twice may be in two logs.
    var takenFrom: [Copy: Set<String>] = [:]
    /// The recent `take` requests of each agent. `isAlone` is false if another one was received within `reservedUs`.
    private var takes: [Int: [(call: Int, at: UInt64, isAlone: Bool)]] = [:]

    /// The time for which a `take` may keep messages reserved. A lossy link can delay the request to the mailbox's
    /// coordinator by seconds.
    private static let reservedUs: UInt64 = 6_000_000

    /// Records that a node has received a `take` request. A paused node receives it when it resumes.
    mutating func begin(_ call: Int, _ agent: Int, at now: UInt64) {
        var others = (takes[agent] ?? []).filter { $0.at + Mail.reservedUs > now }
        for place in others.indices { others[place].isAlone = false }
        takes[agent] = others + [(call, now, others.isEmpty)]
    }

    func wasAlone(_ call: Int, _ agent: Int) -> Bool {
        takes[agent]?.contains { $0.call == call && $0.isAlone } ?? false
    }
}
