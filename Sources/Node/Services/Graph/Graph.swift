import CRDT
import Engine
import JSON
import Kit

/// SEMP's graph. A node is a document; its type, each member of its data and each edge is a field of that document. Two
/// sides of a partition may change different fields, and both changes stay; of two changes of one field the later stays.
package struct Graph: Service {
    package typealias Request = GraphRequest
    /// The document of a node, and the head of the answer about it.
    package typealias Answer = (node: String, reply: Reply)

    package static let declarations = Declarations(reportedFields: [.node: .all])

    private static let edgePrefix = "edge/"
    private static let dataPrefix = "data/"
    /// The most bytes of a node's or edge's type.
    private static let maximumTypeBytes = 1_024
    /// The most members of a node's data: one write sets them all.
    private static let maximumMembers = 4_000
    /// The most bytes of a member's name.
    private static let maximumMemberBytes = 1_024
    /// The most bytes of a node with its data and edges. Each response shows the whole node.
    private static let maximumNodeBytes = 8 << 20
    /// No body describes a node whose data are larger than this.
    private static let maximumPostedBytes = 2 << 20

    package init() {}

    package func answer(
        _ request: GraphRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        if request.traits.kind == .write { try tx.cluster.checkWritable() }
        let answer: Answer
        switch request {
        case .nodes(let limit):
            let (documents, meter) = (tx.documents, tx.meter)
            let newest = documents.newest(limit, prefix: DocumentKind.node.prefix).filter { documents.isNode($0) }
            return reaction.reply(call.id, list: newest, atMost: Paging.maximumBulkBytes, within: meter) { name, out in
                meter.charge(steps: 10 * documents.fieldCount(of: name))
                Self.append(name, documents, into: &out)
                return true
            }
        case .node(let id): answer = (try tx.documents.node(id), Reply(status: 200))
        case .postNode: answer = try post(body, &tx)
        case .patchNode(let id): answer = try patch(id, body, &tx)
        case .postEdge(let id): answer = try postEdge(from: id, body, &tx)
        case .deleteNode(let id): answer = try delete(id, &tx)
        case .deleteEdges(let id, let target, let type):
            answer = try deleteEdges(from: id, to: target, type, &tx)
        }
        if answer.reply.status == 204 { return reaction.reply(call.id, answer.reply) }
        // A write must not show the rest of a node to a caller who may not read it.
        guard tx.may(.read, .memory, "graph") else {
            let id = answer.node.dropping(bytes: DocumentKind.node.prefix.utf8.count)
            return reaction.reply(call.id, answer.reply, JSONValue.object([("id", .string(id))]))
        }
        reaction.reply(call.id, answer.reply) { Self.append(answer.node, tx.documents, into: &$0) }
    }

    private static func append(_ name: String, _ documents: DocumentMap, into out: inout [UInt8]) {
        out.append(constant: "{\"id\":\"")
        out += name.dropping(bytes: DocumentKind.node.prefix.utf8.count).utf8
        out.append(UInt8(ascii: "\""))
        out.append(member: "type", canonical: documents.value(of: "type", in: name) ?? [])
        out.append(key: "data")
        var data = JSONObjectWriter(&out)
        for member in documents.fields(of: name, prefix: dataPrefix) {
            data.key(member.name.dropping(bytes: dataPrefix.utf8.count), into: &out)
            out += member.value
        }
        data.close(into: &out)
        out.append(key: "edges")
        out.append(UInt8(ascii: "["))
        let edges = documents.fields(of: name, prefix: edgePrefix).sorted { $0.stamp < $1.stamp }
        out += edges.map(\.value).joined(separator: [UInt8(ascii: ",")])
        out.append(constant: "]}")
    }

    // MARK: - Nodes

    package func post(
        _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let members = try Members(body)
        let type = try Self.text(members["type"], "type", body)
        let data = try members["data"].map { (value) throws(NodeError) in try Self.data(value, body) } ?? []
        var id = tx.newID()
        if let value = members["id"] {
            guard value.kind == .string, let given = UUID(body.extracting(value.inner)) else {
                throw .invalid(field: "id", "expected a UUID; leave it out to get one made")
            }
            id = given
        }
        let name = DocumentKind.node.name(id.text)
        if tx.documents.isNode(name), let created = tx.documents.created(name) {
            let known = tx.documents.fields(of: name, prefix: Self.dataPrefix)
            let size = known.reduce(0) { $0 + $1.value.count }
            var stored: [(key: String, value: JSONValue)] = []
            for field in known where size <= Self.maximumPostedBytes {
                let value = tx.meter.parse(field.value.span.bytes) ?? .null
                stored.append((field.name.dropping(bytes: Self.dataPrefix.utf8.count), value))
            }
            let given = members["data"].flatMap { try? JSONValue(body.extracting($0.range)) } ?? .object([])
            guard stored.count == known.count, tx.documents.value(of: "type", in: name) == type,
                given.means(.object(stored))
            else {
                throw .conflict("node \(id.text) exists with another content; use a new id, or PATCH it")
            }
            return (name, Reply(status: 200, stamp: created))
        }
        let fields = data.map { member in
            DocumentMap.Change.set(field: Self.dataPrefix + member.name, value: Self.compact(member.value, body))
        }
        // What somebody drew who had not read of a removal stays: its client was told so.
        let stamp = try tx.put(name, [.create, .set(field: "type", value: type)] + fields)
        return (name, Reply(status: 201, stamp: stamp))
    }

    /// Changes what the body names and nothing else.
    package func patch(
        _ id: String, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let name = try tx.documents.node(id)
        let members = try Members(body)
        if let other = members.all.map(\.name).filter({ $0 != "type" && $0 != "data" }).min() {
            throw .invalid("\(other.shown): a patch may change type and data; edges are posted and deleted")
        }
        var changes: [DocumentMap.Change] = []
        if let type = members["type"] {
            guard type.kind != .null else { throw .invalid(field: "type", "required, so null cannot remove it") }
            changes.append(.set(field: "type", value: try Self.text(type, "type", body)))
        }
        if let patch = members["data"] {
            let stored = tx.documents.fields(of: name, prefix: Self.dataPrefix)
            tx.meter.charge(steps: 10 * stored.count, bytes: stored.reduce(0) { $0 + $1.value.count })
            changes += try Self.changes(of: stored, by: patch, body, tx.meter)
        }
        try tx.checkSize(of: name, after: changes, atMost: Self.maximumNodeBytes, "a graph node")
        return (name, Reply(status: 200, stamp: changes.isEmpty ? nil : try tx.put(name, changes)))
    }

    package func delete(
        _ id: String, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let name = try tx.documents.node(id)
        return (name, Reply(status: 204, stamp: try tx.put(name, [.remove])))
    }

    // MARK: - Edges

    package func postEdge(
        from id: String, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let name = try tx.documents.node(id)
        let members = try Members(body)
        guard let to = members["to"] else { throw .invalid(field: "to", "required, the id of a node") }
        guard to.kind == .string, let target = UUID(body.extracting(to.inner)) else {
            throw .invalid(field: "to", "expected the id of a node, a UUID")
        }
        let type = try Self.text(members["type"], "type", body)
        let field = Self.edgeField(to: target, type)
        // An edge that exists is not written again.
        if let known = tx.documents.field(field, of: name) { return (name, Reply(status: 201, stamp: known.stamp)) }
        var value = Array("{\"to\":\"\(target.text)\"".utf8)
        value.append(member: "type", canonical: type)
        value.append(UInt8(ascii: "}"))
        let changes = [DocumentMap.Change.set(field: field, value: value)]
        try tx.checkSize(of: name, after: changes, atMost: Self.maximumNodeBytes, "a graph node")
        return (name, Reply(status: 201, stamp: try tx.put(name, changes)))
    }

    /// Removes the edges to a target: those of one type, or with nil all of them.
    package func deleteEdges(
        from id: String, to target: String, _ type: String?, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let name = try tx.documents.node(id)
        let type = type.map { JSONText.canonical($0) }
        var found: [String] = []
        if let target = UUID(target) {
            let field = Self.edgeField(to: target, type ?? [])
            found = tx.documents.fields(of: name, prefix: field).map(\.name).filter { type == nil || $0 == field }
        }
        guard !found.isEmpty else {
            let kind = type.map { " of type \"\(String(decoding: $0.prefix(64), as: UTF8.self))\"" } ?? ""
            throw .notFound("no edge\(kind) from graph node \(id.lowercased()) to \(target.shown) exists here")
        }
        guard found.count <= DocumentMap.maximumChanges else {
            throw .conflict("\(found.count) edges are too many for one request; name their types one by one: ?type=")
        }
        return (name, Reply(status: 204, stamp: try tx.put(name, found.map { .unset(field: $0) })))
    }

    /// The field of an edge. Its type is written in ASCII: Swift takes strings for equal that look alike in Unicode, and two
    /// edges must not be.
    private static func edgeField(to target: UUID, _ type: [UInt8]) -> String {
        type.reduce(into: edgePrefix + target.text + "/") { field, byte in
            if byte < 0x80, byte != UInt8(ascii: "%") {
                field.unicodeScalars.append(Unicode.Scalar(byte))
            } else {
                field += "%" + String(byte, radix: 16)
            }
        }
    }

    // MARK: - Members of a body

    /// What a merge patch (RFC 7396) does to the members of a node's data: null removes a member, an object is merged into
    /// the one that is there, and anything else takes its place.
    private static func changes(
        of stored: [DocumentMap.Field], by patch: JSONScanner.Value, _ body: RawSpan, _ meter: Meter
    ) throws(NodeError) -> [DocumentMap.Change] {
        guard patch.kind != .null else { return stored.map { .unset(field: $0.name) } }
        let known = Dictionary(uniqueKeysWithValues: stored.map { (Array($0.name.utf8), $0.value) })
        var count = known.count
        var changes: [DocumentMap.Change] = []
        for (name, value) in try data(patch, body) {
            let field = dataPrefix + name
            let old = known[Array(field.utf8)]
            if value.kind == .object, let new = try? JSONValue(body.extracting(value.range)) {
                try meter.require(for: "merging this patch")
                let whole = old.flatMap { meter.parse($0.span.bytes) } ?? .null
                changes.append(.set(field: field, value: whole.merging(new).encoded()))
            } else if value.kind != .null {
                changes.append(.set(field: field, value: compact(value, body)))
            } else if old != nil {
                changes.append(.unset(field: field))
            }
            count += (value.kind == .null ? 0 : 1) - (old == nil ? 0 : 1)
        }
        guard count <= maximumMembers else { throw tooManyMembers }
        return changes
    }

    /// The members of a node's data in a body.
    private static func data(_ value: JSONScanner.Value, _ body: RawSpan) throws(NodeError) -> [Members.Member] {
        guard value.kind == .object else {
            throw .invalid(field: "data", "expected an object, found \(value.kind.phrase)")
        }
        let members = try Members(value, body).all
        guard members.count <= maximumMembers else { throw tooManyMembers }
        guard members.allSatisfy({ $0.name.utf8.count <= maximumMemberBytes }) else {
            throw .invalid(field: "data", "a name may have at most \(maximumMemberBytes) bytes")
        }
        return members
    }

    private static var tooManyMembers: NodeError {
        .invalid(field: "data", "may have at most \(maximumMembers) members; put more inside one of them")
    }

    private static func compact(_ value: JSONScanner.Value, _ body: RawSpan) -> [UInt8] {
        var out: [UInt8] = []
        JSONText.compact(value, body, into: &out)
        return out
    }

    private static func text(
        _ value: JSONScanner.Value?, _ field: StaticString, _ body: RawSpan
    ) throws(NodeError) -> [UInt8] {
        guard let value else { throw .invalid(field: field, "required, a non-empty string") }
        guard value.kind == .string else {
            throw .invalid(field: field, "expected a non-empty string, found \(value.kind.phrase)")
        }
        guard (1...maximumTypeBytes).contains(value.inner.count) else {
            throw .invalid(field: field, "must have 1 to \(maximumTypeBytes) bytes")
        }
        return JSONText.canonical(value, body)
    }
}

extension DocumentKind {
    /// A node of the graph, by its id.
    package static let node = DocumentKind(rawValue: "node")
}

extension DocumentMap {
    /// Whether a document is a node. Each node has a type. A document without one is what remains of a removed node when
    /// somebody who had not read of the removal wrote to it.
    fileprivate func isNode(_ name: String) -> Bool { value(of: "type", in: name) != nil }

    /// The document of a node that must exist.
    fileprivate func node(_ id: String) throws(NodeError) -> String {
        guard let name = UUID(id).map({ DocumentKind.node.name($0.text) }), isNode(name) else {
            throw .notFound("no graph node \(id.shown) exists here")
        }
        return name
    }
}
