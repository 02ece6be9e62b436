import CRDT
import Context
import Engine
import Graph
import JSON
import ServiceKit

/// One kind of write in a batch. Its JSON form is `{"method": "PUT", "context": {…}}`, where `resource` is the name of the
/// second field and `methods` lists the allowed values of the first.
protocol Write: JSONRepresentable {
    static var resource: String { get }
    static var methods: [String] { get }
    static func read(_ json: RawSpan) throws(NodeError) -> Self
    /// Checks the caller's grants, then stages the write.
    func stage(_ method: String, _ tx: inout Transaction) throws(NodeError) -> WriteResult
    /// The audit event of the equivalent single request (`Audit.unlessOwn`); nil if that is exempt.
    var auditType: String? { get }
}

extension Write {
    var auditType: String? { nil }
}

extension Write where Self: JSONRecord {
    static func read(_ json: RawSpan) throws(NodeError) -> Self { try Self(json: JSONValue(request: json)) }
}

struct WriteResult: JSONView {
    let status: UInt16, id: UUID?, stamp: HybridTimestamp?

    static let schemaName: String? = "WriteResult"
    static let fields: [JSONField<Self>] = [
        .computed("status", \.status, .integer(200...204), "The status that the write would have as a single request."),
        .computed("id", \.id, .optional(.uuid), "The id of an event or a node.").omittingNull,
        .computed("stamp", \.stamp, .optional(.stamp), "The stamp of a write to a document.").omittingNull,
    ]
}

/// The schema of the request body. `Batch.run` enforces it.
struct NewBatch: JSONRecord {
    /// All kinds of write. If a write omits `method`, it gets the first method of the first kind with its `resource`.
    static let kinds: [any Write.Type] = [
        Encoded<NewEvent>.self, Contexts.Write.self, Contexts.Key.self, Graph.NewNode.self, Graph.Patch.self,
        Graph.NodeID.self, NewEdge.self, Edges.self,
    ]

    private struct Of<Resource: Write>: JSONRecord {
        var resource: Resource?, method = ""

        /// The name in the OpenAPI document, such as `BatchDeleteEdge`.
        static var requestSchemaName: String? {
            "Batch"
                + [Resource.methods[0], Resource.resource].map {
                    $0.prefix(1).uppercased() + $0.dropFirst().lowercased()
                }
                .joined()
        }

        static var fields: [JSONField<Self>] {
            let (isDefault, methods) = (
                kinds.first { $0.resource == Resource.resource } == Resource.self, JSONType.oneOf(Resource.methods)
            )
            return [
                .required(Resource.resource, \.resource, .optional(.record)),
                isDefault ? .field("method", \.method, methods) : .required("method", \.method, methods),
            ]
        }
    }

    private typealias OfContext = Either<Of<Contexts.Write>, Of<Contexts.Key>>
    private typealias OfNode = Either<Of<Graph.NewNode>, Either<Of<Graph.Patch>, Of<Graph.NodeID>>>
    private typealias AnyWrite = Either<
        Either<Of<Encoded<NewEvent>>, OfContext>, Either<OfNode, Either<Of<NewEdge>, Of<Edges>>>
    >
    private var writes: [AnyWrite] = []

    static let requestSchemaName: String? = "NewBatch"
    static let fields: [JSONField<Self>] = [
        .required("writes", \.writes, .list(of: AnyWrite.jsonType.named("Write"), count: 1...Batch.maximumWrites))
    ]
}

// MARK: - Events and context

extension Encoded<NewEvent>: Write {
    static var resource: String { "event" }
    static var methods: [String] { ["POST"] }
    static func read(_ json: RawSpan) -> Self { Self(bytes: json.array) }

    func stage(_ method: String, _ tx: inout Transaction) throws(NodeError) -> WriteResult {
        let bytes = bytes
        let (status, id) = try tx.posting.stage(bytes.span.bytes)
        return WriteResult(status: status, id: id, stamp: nil)
    }
}

extension Contexts.Write: Write {
    static let resource = "context", methods = ["PUT", "PATCH"]

    func stage(_ method: String, _ tx: inout Transaction) throws(NodeError) -> WriteResult {
        try tx.check(.write, .context, key.namespace)
        let action: Contexts.Action = method == "PUT" ? .set : method == "PATCH" ? .update : .delete
        let reply = try tx.with(Contexts.self) { try $0.write(action, self, &$1) }
        return WriteResult(status: reply.status, id: nil, stamp: reply.stamp)
    }
}

extension Contexts.Key: Write {
    static let resource = "context", methods = ["DELETE"]
    var auditType: String? { "context.deleted" }

    func stage(_ method: String, _ tx: inout Transaction) throws(NodeError) -> WriteResult {
        try Contexts.Write(deleting: self).stage(method, &tx)
    }
}

// MARK: - The graph

protocol GraphWrite: Write, JSONRecord {
    func write(_ tx: inout Transaction) throws(NodeError) -> Graph.Written
}

extension GraphWrite {
    func stage(_ method: String, _ tx: inout Transaction) throws(NodeError) -> WriteResult {
        try tx.check(.write, .memory, "graph")
        let (id, reply) = try write(&tx)
        return WriteResult(status: reply.status, id: id, stamp: reply.stamp)
    }
}

extension Graph.NewNode: GraphWrite {
    static let resource = "node", methods = ["POST"]
    func write(_ tx: inout Transaction) throws(NodeError) -> Graph.Written { try Graph.post(self, &tx) }
}

extension Graph.Patch: GraphWrite {
    static let resource = "node", methods = ["PATCH"]
    func write(_ tx: inout Transaction) throws(NodeError) -> Graph.Written { try Graph.patch(self, &tx) }
}

extension Graph.NodeID: GraphWrite {
    static let resource = "node", methods = ["DELETE"]
    var auditType: String? { "graph_node.deleted" }
    func write(_ tx: inout Transaction) throws(NodeError) -> Graph.Written { try Graph.delete(self, &tx) }
}

private struct NewEdge: GraphWrite {
    var source = "", edge = Graph.Edge()

    static let resource = "edge", methods = ["POST"]
    static let fields: [JSONField<Self>] = [
        .required("from", \.source, Graph.reference, "The node that the edge belongs to."), .inline(\.edge),
    ]

    func write(_ tx: inout Transaction) throws(NodeError) -> Graph.Written { try Graph.post(edge, from: source, &tx) }
}

private struct Edges: GraphWrite {
    var source = "", target = "", type: Name?

    static let resource = "edge", methods = ["DELETE"]
    var auditType: String? { "graph_edge.deleted" }
    static let fields: [JSONField<Self>] = [
        .required("from", \.source, Graph.reference, "The node that the edges belong to."),
        .required("to", \.target, Graph.reference), .field("type", \.type, .optional(.anyName)),
    ]

    func write(_ tx: inout Transaction) throws(NodeError) -> Graph.Written {
        try Graph.deleteEdges(from: source, to: target, type, &tx)
    }
}
