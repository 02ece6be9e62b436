import CRDT
import Engine
import JSON
import ServiceKit

/// The knowledge graph that agents share, as defined by the SEMP protocol: typed nodes with data, and edges between
/// them.
///
/// Each graph node is a document, with one field for its type, one for each field of its data, and one for each edge.
/// Concurrent changes to different fields are both kept, even across a partition. Within a field, the last write wins.
package struct Graph: Service, ~Copyable {
    /// The id of the written node, and the response's status and stamp.
    package typealias Written = (id: UUID, reply: Reply)

    package static let declarations = Declarations(
        reportedFields: [.node: .all], clientFields: [.node: ClientFields(.all)])

    private static let edgePrefix = "edge/"
    private static let dataPrefix = "data/"
    /// Holds the type as canonical text without quotes. A document without this field is not a node: it is left over
    /// when a peer writes to a removed node before it learns of the removal.
    private static let typeField = "type"
    /// Limits the fields of a node's data, because a single write sets them all.
    static let maximumFields = 4_000
    /// Limits the size of a node with its data and edges, because each response contains the whole node.
    private static let maximumNodeBytes = 8 << 20
    /// The cost of finding and rendering a node, apart from its fields.
    private static let stepsPerListedNode = 20
    /// An upper bound on the data that one POST can create. A larger node cannot be the result of the same request, so
    /// the check for retries does not parse it.
    private static let maximumPostedBytes = 2 << 20

    package static let exports: [ExportRule] = [
        ExportRule(.node) { document, options, tx in
            for field in document.stored where field.name.hasPrefix(dataPrefix) { _ = try value(of: field, tx) }
            return options.copy(document, tx)
        }
    ]

    package init() {}

    /// A node as clients see it. Its data and edges are copied without being parsed.
    struct Node: JSONView {
        let id: UUID, type: Name, data: [(key: Name, value: Encoded<JSONValue>)], edges: [Encoded<Edge>]

        static let schemaName: String? = "GraphNode"
        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .uuid), .computed("type", \.type, .name),
            .computed("data", \.data, .entries(of: .record)),
            .computed("edges", \.edges, .record),
        ]

        init(_ id: UUID, _ tx: borrowing Transaction) throws(NodeError) {
            let (name, text) = (document(id), tx.documents.value(of: typeField, in: document(id)) ?? [])
            guard let type = Name(canonical: text.span.bytes) else { throw .unreadable(name, "its type is not text") }
            (self.id, self.type) = (id, type)
            data = tx.documents.fields(of: name, prefix: dataPrefix).map { (key(of: $0), Encoded(bytes: $0.value)) }
            edges = tx.documents.fields(of: name, prefix: edgePrefix).sorted { $0.stamp < $1.stamp }.map {
                Encoded(bytes: $0.value)
            }
        }
    }

    private static func document(_ id: UUID) -> String { DocumentKind.node.name(Name(id.text)) }

    private static func key(of field: DocumentMap.Field) -> Name {
        Name(field.name.dropping(bytes: dataPrefix.utf8.count))
    }

    private static func exists(_ id: UUID, _ tx: borrowing Transaction) -> Bool {
        tx.documents.value(of: typeField, in: document(id)) != nil
    }

    static func existing(_ text: String, _ tx: borrowing Transaction) throws(NodeError) -> UUID {
        guard let id = UUID(text), exists(id, tx) else {
            throw .notFound("no graph node \(text.shown) exists at this node")
        }
        return id
    }

    static func list(_ page: Page<HybridTimestamp>, _ tx: borrowing Transaction) throws(NodeError) -> Response<[Node]> {
        let prefix = DocumentKind.node.prefix
        let found = tx.documents.newest(page.lookahead, prefix: prefix, before: page.cursor)
        return try page.response(of: found, tx.meter) {
            tx.documents.created($0)
        } element: { name in
            guard let id = UUID(name.dropping(bytes: prefix.utf8.count)), exists(id, tx) else { return nil }
            tx.meter.charge(steps: stepsPerListedNode + 10 * tx.documents.fieldCount(of: name))
            return try Node(id, tx)
        }
    }

    // MARK: - Nodes

    package static func post(_ new: NewNode, _ tx: inout Transaction) throws(NodeError) -> Written {
        let id = new.id ?? tx.newID()
        let name = document(id)
        if exists(id, tx), let created = tx.documents.created(name) {
            let known = tx.documents.fields(of: name, prefix: dataPrefix)
            let size = known.reduce(0) { $0 + $1.value.count }
            var stored: [(key: String, value: JSONValue)] = []
            for field in known where size <= maximumPostedBytes {
                stored.append((key(of: field).text, try value(of: field, tx)))
            }
            guard stored.count == known.count, tx.documents.value(of: typeField, in: name) == new.type.canonical,
                JSONValue.object(new.data.map { ($0.text, $1) }).means(.object(stored)),
                new.edges.allSatisfy({
                    tx.documents.value(of: edgeField(to: $0.target, $0.type.canonical), in: name) != nil
                })
            else {
                throw .conflict("node \(id.text) already exists with different content; use a new id, or PATCH it")
            }
            return (id, Reply(status: 200, stamp: created))
        }
        var seen: Set<String> = []
        let edges = new.edges.map { (field: edgeField(to: $0.target, $0.type.canonical), value: $0.encoded()) }
            .filter { seen.insert($0.field).inserted }
        guard new.data.count + edges.count <= maximumFields else {
            throw .invalid(
                field: "edges",
                "a new node may have \(maximumFields) fields and edges together; add the others at /api/graph/nodes/{id}/edges"
            )
        }
        let fields = new.data.map { set($0, to: $1) } + edges.map { .set(field: $0.field, value: $0.value) }
        // Do not clear the document first. If a graph node with this id was deleted earlier, the document may hold
        // edges that a peer added before it learned of the deletion, and the peer has acknowledged those writes.
        let stamp = try tx.put(name, [.create, .set(field: typeField, value: new.type.canonical)] + fields)
        return (id, Reply(status: 201, stamp: stamp))
    }

    package static func patch(_ patch: Patch, _ tx: inout Transaction) throws(NodeError) -> Written {
        let id = try existing(patch.node.id, tx)
        let name = document(id)
        try patch.fixed.check(against: try Node(id, tx).json, advice: "change edges at /api/graph/nodes/{id}/edges")
        var changes: [DocumentMap.Change] =
            patch.type.isEmpty ? [] : [.set(field: typeField, value: patch.type.canonical)]
        if let data = patch.data {
            let stored = tx.documents.fields(of: name, prefix: dataPrefix)
            tx.meter.charge(steps: 10 * stored.count, bytes: stored.reduce(0) { $0 + $1.value.count })
            changes += try merge(data, into: stored, tx)
        }
        try tx.checkSize(of: name, after: changes, atMost: maximumNodeBytes, "a graph node")
        return (id, Reply(status: 200, stamp: changes.isEmpty ? nil : try tx.put(name, changes)))
    }

    package static func delete(_ node: NodeID, _ tx: inout Transaction) throws(NodeError) -> Written {
        let id = try existing(node.id, tx)
        return (id, Reply(status: 204, stamp: try tx.put(document(id), [.remove])))
    }

    /// The changes that a merge patch (RFC 7396) makes to a node's data.
    private static func merge(
        _ patch: Data?, into stored: [DocumentMap.Field], _ tx: borrowing Transaction
    ) throws(NodeError) -> [DocumentMap.Change] {
        guard let patch else { return stored.map { .unset(field: $0.name) } }
        let known = Dictionary(uniqueKeysWithValues: stored.map { (key(of: $0), $0) })
        var count = known.count
        var changes: [DocumentMap.Change] = []
        for (key, new) in patch {
            let old = known[key]
            if old != nil { count -= 1 }
            switch new {
            case .null:
                if let old { changes.append(.unset(field: old.name)) }
                continue
            case .object:
                try tx.meter.require(for: "merging this patch")
                var whole = JSONValue.null
                if let old { whole = try value(of: old, tx) }
                changes.append(set(key, to: try whole.patched(with: new)))
            default: changes.append(set(key, to: new))
            }
            count += 1
        }
        guard count <= maximumFields else {
            throw .invalid(
                field: "data", "may have at most \(maximumFields) fields; nest further data inside one of them")
        }
        return changes
    }

    private static func set(_ key: Name, to value: JSONValue) -> DocumentMap.Change {
        .set(field: dataPrefix + key.text, value: value.encoded())
    }

    private static func value(of field: DocumentMap.Field, _ tx: borrowing Transaction) throws(NodeError) -> JSONValue {
        guard let value = tx.meter.parse(field.value.span.bytes) else {
            throw .unreadable(field.name, "it is not JSON")
        }
        return value
    }

    // MARK: - Edges

    package static func post(_ edge: Edge, from source: String, _ tx: inout Transaction) throws(NodeError) -> Written {
        let id = try existing(source, tx)
        let (name, field) = (document(id), edgeField(to: edge.target, edge.type.canonical))
        // An existing edge is not written again.
        if let known = tx.documents.field(field, of: name) { return (id, Reply(status: 201, stamp: known.stamp)) }
        let changes = [DocumentMap.Change.set(field: field, value: edge.encoded())]
        try tx.checkSize(of: name, after: changes, atMost: maximumNodeBytes, "a graph node")
        return (id, Reply(status: 201, stamp: try tx.put(name, changes)))
    }

    /// Removes the edges of one type to a target, or of all types if `type` is nil.
    package static func deleteEdges(
        from source: String, to target: String, _ type: Name?, _ tx: inout Transaction
    ) throws(NodeError) -> Written {
        let id = try existing(source, tx)
        var found: [String] = []
        if let target = UUID(target) {
            let field = edgeField(to: target, type?.canonical ?? [])
            found = tx.documents.fields(of: document(id), prefix: field).map(\.name).filter {
                type == nil || $0 == field
            }
        }
        guard !found.isEmpty else {
            let kind = type.map { " of type \"\($0.shown)\"" } ?? ""
            throw .notFound("no edge\(kind) from graph node \(id.text) to \(target.shown) exists at this node")
        }
        guard found.count <= DocumentMap.maximumChanges else {
            throw .conflict("\(found.count) edges are too many for one request; remove one type at a time with ?type=")
        }
        return (id, Reply(status: 204, stamp: try tx.put(document(id), found.map { .unset(field: $0) })))
    }

    /// The field name of an edge. The type is percent-encoded to ASCII, because Swift compares strings by Unicode
    /// canonical equivalence, which could make two distinct edges equal.
    private static func edgeField(to target: UUID, _ type: [UInt8]) -> String {
        type.reduce(into: edgePrefix + target.text + "/") { field, byte in
            if byte < 0x80, byte != UInt8(ascii: "%") {
                field.unicodeScalars.append(Unicode.Scalar(byte))
            } else {
                field += "%" + String(byte, radix: 16)
            }
        }
    }
}

extension DocumentKind {
    /// A node of the graph, by its id.
    package static let node = DocumentKind(rawValue: "node")
}
