/// A subscription filter, evaluated independently of the node's filter code. The vocabulary of a run is fixed, so the
/// filter is precomputed as bit sets of the addresses, types and agents that it matches.
struct Interest: Equatable, Sendable {
    /// The filter as clients send it.
    let json: String
    /// Bit sets over the indices of `ClientPool.addresses` and `ClientPool.types`, and over the agent numbers.
    private let addresses: UInt64
    private let types: UInt64
    private let agents: UInt64

    /// `events` matches every SEMP event (an event with a scope), and `bus` every bus event (an event with a topic).
    static let events = Interest()
    static let bus = Interest(topic: ">")

    /// `scope` and `topic` are patterns. A filter with a topic matches bus events, and any other filter SEMP events.
    init(scope: String? = nil, topic: String? = nil, types: [String]? = nil, agents: [Int]? = nil) {
        func bits(_ places: some Sequence<Int>) -> UInt64 { places.reduce(0) { $0 | 1 << UInt64($1) } }
        func list(_ texts: [String]) -> String { texts.map { "\"\($0)\"" }.joined(separator: ",") }
        let isBus = topic != nil
        addresses = bits(
            ClientPool.addresses.indices.filter { place in
                guard isBus == (place >= ClientPool.scopes.count) else { return false }
                return (scope ?? topic).map { Interest.covers($0, ClientPool.addresses[place]) } ?? true
            })
        self.types =
            types.map { names in bits(ClientPool.types.indices.filter { names.contains(ClientPool.types[$0]) }) }
            ?? .max
        self.agents = agents.map { bits($0) } ?? .max
        let members = [
            scope.map { "\"scope\":\"\($0)\"" }, topic.map { "\"topic\":\"\($0)\"" },
            types.map { "\"types\":[\(list($0))]" }, agents.map { "\"agents\":[\(list($0.map { "agent-\($0)" }))]" },
        ]
        json = "{\(members.compactMap { $0 }.joined(separator: ","))}"
    }

    func wants(_ traits: Traits) -> Bool {
        addresses >> UInt64(traits.address) & 1 == 1 && types >> UInt64(traits.type) & 1 == 1
            && (agents == .max || traits.agent < 64 && agents >> UInt64(traits.agent) & 1 == 1)
    }

    /// Whether a pattern matches an address. `*` matches one segment, and a final `>` matches one or more.
    static func covers(_ pattern: String, _ address: String) -> Bool {
        let wanted = pattern.split(separator: ".", omittingEmptySubsequences: false)
        let given = address.split(separator: ".", omittingEmptySubsequences: false)
        if wanted.last == ">" {
            guard given.count >= wanted.count else { return false }
            return zip(wanted.dropLast(), given).allSatisfy { $0 == "*" || $0 == $1 }
        }
        return wanted.count == given.count && zip(wanted, given).allSatisfy { $0 == "*" || $0 == $1 }
    }
}

/// The attributes of an event that filters can match.
struct Traits: Equatable, Sendable {
    /// Indices into `ClientPool.addresses` and `ClientPool.types`, and the number of the agent.
    var address = 0
    var type = 0
    var agent = 0

    init() {}

    init(_ address: String, _ type: String, _ agent: Int) {
        self.address = ClientPool.addresses.firstIndex(of: address) ?? 0
        self.type = ClientPool.types.firstIndex(of: type) ?? 0
        self.agent = agent
    }

    /// Whether the event is a reward or a penalty.
    var isOutcome: Bool { ["reward", "penalty"].contains(ClientPool.types[type]) }

    var isBus: Bool { address >= ClientPool.scopes.count }
    /// Whether a node published the event by itself.
    var isAnnouncement: Bool { type == ClientPool.types.count - 1 }
}
