import CRDT

/// A graph node, parsed from a response.
struct ShownNode {
    let id: String
    private let type: JSON?
    private let data: JSON?
    let edges: Set<GraphEdge>

    init(_ node: JSON) throws(Violation) {
        guard let id = node["id"]?.text, let out = node["edges"]?.array, case .object(let data)? = node["data"] else {
            throw Violation("a graph node has an id, data and edges", "\(node)")
        }
        if let odd = data.keys.filter({ $0 != "n" && $0 != "note" }).min() {
            throw Violation("a graph node has only written values", "\(odd) in \(node)")
        }
        var edges: Set<GraphEdge> = []
        for edge in out {
            guard let to = edge["to"]?.text, let type = edge["type"]?.text else {
                throw Violation("an edge has a target and a type", "\(edge)")
            }
            if !edges.insert(GraphEdge(to: to, type: type)).inserted {
                throw Violation("no edge is listed twice", "\(id) \(type) \(to)")
            }
        }
        (self.id, self.edges, type, self.data) = (id, edges, node["type"], node["data"])
    }

    func value(of field: GraphField) -> GraphValue {
        switch field {
        case .existence: .there
        case .type: type.map { .says($0) } ?? .absent
        case .number: data?["n"].map { .says($0) } ?? .absent
        case .note: data?["note"].map { .says($0) } ?? .absent
        case .edge(let edge): edges.contains(edge) ? .there : .absent
        }
    }
}

/// Checks the graph against the agents' writes. Each field must have the value of its last surviving write, or of a
/// later write. So no write is lost, no removal is undone, and no value is invented.
extension FinalStateInvariants {
    /// Checks a node's list of graph nodes against their history.
    static func checkGraph(
        _ graph: [UInt8], history: GraphHistory, hadCopies: Bool = false, survives: (Acknowledgement) -> Bool
    ) throws(Violation) {
        guard let list = (try? JSONReader.parse(graph))?.array else {
            throw Violation("GET /api/graph/nodes returns an array", String(decoding: graph.prefix(300), as: UTF8.self))
        }
        var shown: [String: ShownNode] = [:]
        for json in list {
            let node = try ShownNode(json)
            guard history.taken[node.id] != nil || history.mayExist(node.id, node.value(of: .number)) else {
                throw Violation("only created graph nodes exist", "\(json)")
            }
            if shown.updateValue(node, forKey: node.id) != nil {
                throw Violation("no graph node is listed twice", node.id)
            }
        }
        for id in Set(history.taken.keys).union(shown.keys).sorted() {
            func check(_ field: GraphField, _ value: GraphValue) throws(Violation) {
                let allowed = history.allowed(
                    field, of: id, number: shown[id]?.value(of: .number), hadCopies: hadCopies
                ) { $0.holders.contains(where: survives) }
                if !allowed.contains(value) { throw broken(field, of: id, shows: value, history) }
            }
            guard let node = shown[id] else {
                try check(.existence, .absent)
                continue
            }
            var edges = Set(node.edges.map { GraphField.edge($0) })
            for taken in history.taken[id] ?? [] {
                for case .edge(let edge) in history.writes[taken.place].fields { edges.insert(.edge(edge)) }
            }
            let fields = [.existence, .type, .number, .note] + edges.sorted { "\($0)" < "\($1)" }
            for field in fields { try check(field, node.value(of: field)) }
        }
    }

    /// Builds the violation for a field with a wrong value, including the field's last writes.
    private static func broken(
        _ field: GraphField, of id: String, shows value: GraphValue, _ history: GraphHistory
    ) -> Violation {
        let writes = (history.taken[id] ?? []).filter { history.writes[$0.place].value(of: field, at: $0.place) != nil }
            .sorted { $0.stamp < $1.stamp }
        let scenario = writes.suffix(6).map { taken in
            let who = taken.holders.map { "\($0.node).\($0.history)" }.sorted().joined(separator: ",")
            return "\(history.writes[taken.place].operation) as the \(taken.place)th at \(taken.stamp) by \(who)"
        }
        let wasWritten = writes.contains { history.writes[$0.place].value(of: field, at: $0.place) == value }
        let invariant =
            switch (field, value) {
            case (.existence, .absent): "no acknowledged graph node is lost"
            case (.existence, _) where wasWritten: "a removed graph node stays removed"
            case (.existence, _): "only created graph nodes exist"
            case (.edge, .absent): "no acknowledged edge is lost"
            case (.edge, _) where wasWritten: "a removed edge stays removed"
            case (.edge, _): "only created edges exist"
            case (.type, _), (.number, _), (.note, _): "a graph node has only written values"
            }
        return Violation(invariant, "\(field) of \(id) shows \(value) after \(scenario.joined(separator: "; "))")
    }

    /// Checks that the response to a graph write contains the written values. Returns the id of the graph node.
    static func checkGraphResponse(_ response: JSON, to write: GraphWrite, at place: Int) throws(Violation) -> String {
        let node = try ShownNode(response)
        if let id = write.node, id != node.id {
            throw Violation("the response to a graph write has the requested id", "\(response)")
        }
        for field in write.fields where write.value(of: field, at: place) != node.value(of: field) {
            throw Violation(
                "the response to a graph write has the written values", "\(field) of the \(place)th write: \(response)")
        }
        return node.id
    }

    /// Checks that a read reflects the write with this stamp, or a later one. `answer` is nil for a 404 response.
    static func showsAtLeast(
        _ stamp: HybridTimestamp, of id: String, _ response: JSON?, history: GraphHistory
    ) throws(Violation) {
        guard let seen = history.taken(stamp, of: id) else { return }
        let node = try response.map { (response) throws(Violation) in try ShownNode(response) }
        // If the graph node was removed, later changes to its fields are correctly hidden.
        let fields = node == nil ? [.existence] : history.writes[seen.place].fields
        for field in fields {
            let value = node?.value(of: field) ?? .absent
            let allowed = history.allowed(
                field, of: id, number: node?.value(of: .number)
            ) { $0.stamp == stamp }
            if allowed.contains(value) { continue }
            throw Violation(
                "a read with a clock reflects the write that produced the clock",
                "\(field) of \(id) is \(value) for a client that had seen write \(seen.place) at \(stamp)")
        }
    }
}
