import CRDT

struct GraphEdge: Hashable, Sendable {
    let to: String
    let type: String
}

/// An agent's write to the graph. Each written value is the write's own place, so a checker can tell which write
/// produced a value.
struct GraphWrite: Sendable {
    enum Kind: Equatable, Sendable {
        /// Creates a graph node. If `id` is nil, the server generates one.
        case node(id: String?)
        case retype(String)
        case note(String)
        case unnote(String)
        case remove(String)
        case edge(from: String, GraphEdge)
        case cut(from: String, GraphEdge)
    }

    let operation: Kind

    /// The request body for the write with this place.
    func body(_ place: Int) -> [UInt8] {
        switch operation {
        case .node(let id):
            let named = id.map { "\"id\":\"\($0)\"," } ?? ""
            return Array("{\(named)\"type\":\"idea\",\"data\":{\"n\":\(place)}}".utf8)
        case .retype: return Array("{\"type\":\"idea \(place)\"}".utf8)
        case .note: return Array("{\"data\":{\"note\":\(place)}}".utf8)
        case .unnote: return Array("{\"data\":{\"note\":null}}".utf8)
        case .edge(_, let edge): return Array("{\"to\":\"\(edge.to)\",\"type\":\"\(edge.type)\"}".utf8)
        case .remove, .cut: return []
        }
    }

    /// The id of the affected graph node; nil if the server generates it.
    var node: String? {
        switch operation {
        case .node(let id): id
        case .retype(let id), .note(let id), .unnote(let id), .remove(let id): id
        case .edge(let from, _), .cut(let from, _): from
        }
    }

    var makesNode: Bool { if case .node = operation { true } else { false } }
    var removes: Bool {
        switch operation {
        case .unnote, .remove, .cut: true
        case .node, .retype, .note, .edge: false
        }
    }

    /// Whether the write may succeed without a stamp. Removing an absent field writes nothing.
    var mayChangeNothing: Bool { if case .unnote = operation { true } else { false } }

    /// Whether a retry is safe. Retrying a creation without an id would create a second graph node.
    var isRepeatable: Bool { operation != .node(id: nil) }

    /// The value that the write gives to a field: `absent` if it removes the field, nil if it does not affect it.
    func value(of field: GraphField, at place: Int) -> GraphValue? {
        switch (operation, field) {
        case (.remove, _): .absent
        case (.node, .existence): .there
        case (.node, .type): .says(.string("idea"))
        case (.node, .number): .says(.number(Double(place)))
        case (.retype, .type): .says(.string("idea \(place)"))
        case (.note, .note): .says(.number(Double(place)))
        case (.unnote, .note): .absent
        case (.edge(_, let mine), .edge(let edge)) where mine == edge: .there
        case (.cut(_, let mine), .edge(let edge)) where mine == edge: .absent
        case (.node, _), (.retype, _), (.note, _), (.unnote, _), (.edge, _), (.cut, _): nil
        }
    }

    /// The fields that the write sets. The removal of a graph node lists only `existence`, although it clears all
    /// fields.
    var fields: [GraphField] {
        switch operation {
        case .node: [.existence, .type, .number]
        case .retype: [.type]
        case .note, .unnote: [.note]
        case .remove: [.existence]
        case .edge(_, let edge), .cut(_, let edge): [.edge(edge)]
        }
    }
}

/// A part of a graph node that is an independent last-writer-wins register.
enum GraphField: Hashable, Sendable {
    case existence, type, number, note
    case edge(GraphEdge)
}

/// The state of one field of a graph node.
enum GraphValue: Equatable, Sendable {
    case absent
    case there
    case says(JSON)
}

/// A write that a node has applied, whether or not the response reached the agent.
struct GraphTaken: Sendable {
    let place: Int
    let stamp: HybridTimestamp
    /// The simulated time at which the write was first reported.
    let at: UInt64
    /// The nodes known to hold the write: the one that applied it, and those that confirmed a retry.
    var holders: Set<Acknowledgement>
    /// If this write is a removal: the timestamps of the earlier writes that had not reached its node.
    var concurrent: Set<HybridTimestamp> = []
}

/// The history of all graph writes in a run. It is the model against which reads are checked: `allowed` computes the
/// values that a field may have under last-writer-wins, given that some writes have an unknown outcome.
struct GraphHistory: Sendable {
    private(set) var writes: [GraphWrite] = []
    /// The applied writes, by the id of their graph node.
    private(set) var taken: [String: [GraphTaken]] = [:]
    /// Writes with an unknown outcome, because their node died or responded with a timeout. Their stamps are unknown
    /// too.
    private(set) var unanswered: Set<Int> = []

    /// Adds a write before it is sent, and returns its index.
    mutating func write(_ operation: GraphWrite.Kind) -> Int {
        writes.append(GraphWrite(operation: operation))
        return writes.count - 1
    }

    /// Records that a node has acknowledged a write with this stamp, either as new or as a duplicate.
    mutating func take(
        _ place: Int, of id: String, at stamp: HybridTimestamp, now: UInt64, by life: Acknowledgement,
        hasRead: (HybridTimestamp) -> Bool = { _ in true }
    ) {
        if let known = taken[id]?.firstIndex(where: { $0.stamp == stamp }) {
            taken[id]![known].holders.insert(life)
        } else {
            var new = GraphTaken(place: place, stamp: stamp, at: now, holders: [life])
            if writes[place].removes { new.concurrent = Set((taken[id] ?? []).map(\.stamp).filter { !hasRead($0) }) }
            taken[id, default: []].append(new)
        }
    }

    /// The number of pending requests for each write. A write may become visible before its response is sent.
    private var open: [Int: Int] = [:]

    /// Records that a node has received a request for the write.
    mutating func asked(_ place: Int) { open[place, default: 0] += 1 }
    /// Records that a request for the write has ended, with a response or with the death of its node.
    mutating func ended(_ place: Int) { open[place] = open[place].flatMap { $0 > 1 ? $0 - 1 : nil } }
    /// Records that the outcome of the write will never be known.
    mutating func neverAnswered(_ place: Int) { unanswered.insert(place) }

    /// The writes with an unknown outcome that may have affected a graph node. A creation with a generated id is
    /// recognized by `number`, the place that it wrote.
    private func unanswered(_ id: String, _ number: GraphValue?) -> [Int] {
        let candidates = unanswered.union(open.keys)
        return candidates.filter { place in
            writes[place].node == id
                || writes[place].operation == .node(id: nil) && number == .says(.number(Double(place)))
        }.sorted()
    }

    /// Whether a write with an unknown outcome may have created this graph node.
    func mayExist(_ id: String, _ number: GraphValue) -> Bool {
        unanswered(id, number).contains { writes[$0].makesNode }
    }

    func taken(_ stamp: HybridTimestamp, of id: String) -> GraphTaken? { taken[id]?.first { $0.stamp == stamp } }

    /// The values that a reader may see in a field if it has all writes that satisfy `isKnown`: that of the last such
    /// write, of any later write, or of a write with an unknown outcome. A write may also survive a concurrent removal
    /// if a node was started from a copied disk (`hadCopies`).
    func allowed(
        _ field: GraphField, of id: String, number: GraphValue? = nil, hadCopies: Bool = false,
        isKnown: (GraphTaken) -> Bool
    ) -> [GraphValue] {
        var known: (stamp: HybridTimestamp, value: GraphValue)?
        let writes = (taken[id] ?? []).compactMap { taken in
            self.writes[taken.place].value(of: field, at: taken.place).map { (taken, value: $0) }
        }
        for (taken, value) in writes where isKnown(taken) && (known.map { $0.stamp < taken.stamp } ?? true) {
            known = (taken.stamp, value)
        }
        let last = known.flatMap { taken($0.stamp, of: id) }
        let concurrent = hadCopies ? last?.concurrent ?? [] : []
        let others = writes.filter { taken, _ in
            known.map { $0.stamp < taken.stamp } ?? true || concurrent.contains(taken.stamp)
        }
        let unknown = unanswered(id, number).compactMap { self.writes[$0].value(of: field, at: $0) }
        let collected: [GraphValue] = known.map { isRemoved(id, at: $0.stamp) } == true ? [.absent] : []
        return [known?.value ?? .absent] + others.map(\.value) + unknown + collected
    }

    /// Whether `stamp` lies after a removal of the graph node and before its next creation. A write with such a stamp
    /// was concurrent with the removal, and may be collected before the id is used again.
    private func isRemoved(_ id: String, at stamp: HybridTimestamp) -> Bool {
        let changes = (taken[id] ?? []).filter { $0.stamp <= stamp && writes[$0.place].fields.contains(.existence) }
        return changes.max { $0.stamp < $1.stamp }.map { writes[$0.place].removes } ?? false
    }
}
