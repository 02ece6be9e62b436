import CRDT
import Engine
import JSON
import ServiceKit

extension Graph {
    private static let reading = Tag("Graph", label: "nodes", readsAgent: false)
    private static let writing = Tag("Graph", label: "nodes_write", readsAgent: false)
    private static let read = Need.read(.memory, "graph"), write = Need.write(.memory, "graph")
    private static let unknown = "There is no such graph node."

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/graph/nodes", "List the graph's nodes", about: "The newest first.", tag: reading, needs: [read]
        ) {
            (_, page: Page<HybridTimestamp>, tx) in try list(page, tx)
        },
        Route(
            .post, "/api/graph/nodes", "Create a graph node",
            about: "With your own `id`, the request is safe to repeat.",
            tag: writing, needs: [write],
            statuses: [
                201: "The node.", 200: "The node already exists with this content.",
                409: "The node exists with different content, or `ack` requires more nodes than exist.",
            ], audit: .exempt(.content)
        ) { try response(post($1, &$2), $2) }.idempotent(.byID),
        Route(.get, "/api/graph/nodes/{id}", "Read a graph node", tag: reading, needs: [read], statuses: [404: unknown])
        {
            (_, node: NodeID, tx) in .ok(try Node(existing(node.id, tx), tx))
        },
        // Also needs read access, because the response contains the whole node.
        Route(
            .patch, "/api/graph/nodes/{id}", "Change a graph node",
            about: """
                A merge patch (RFC 7396) of the type and the data: null removes a field, and an object is merged into \
                the existing one. If two sides of a partition change different fields, both changes are kept.
                """, tag: writing, needs: [write, read],
            statuses: [404: unknown, 409: "The body has edges that differ from the current ones."],
            audit: .exempt(.content)
        ) { (_, request: PatchRequest, tx) -> Response<Node> in
            let (id, reply) = try patch(request.patch, &tx)
            return .with(reply, try Node(id, tx))
        }.with {
            $0.body?.isRequired = true
        },
        Route(
            .delete, "/api/graph/nodes/{id}", "Remove a graph node", about: "Edges that point to the node are kept.",
            tag: writing,
            needs: [write],
            statuses: [404: unknown], audit: .unlessOwn("graph_node.deleted")
        ) { (_, node: NodeID, tx) -> Response<NoContent> in .noContent(stamp: try delete(node, &tx).reply.stamp) },
        Route(
            .post, "/api/graph/nodes/{id}/edges", "Add an edge",
            about: "An existing edge is not written again. The target does not have to exist.", tag: writing,
            needs: [write], statuses: [201: "The node with its edges.", 404: unknown], audit: .exempt(.content)
        ) { (_, request: EdgeRequest, tx) in try response(post(request.edge, from: request.node.id, &tx), tx) },
        Route(
            .delete, "/api/graph/nodes/{id}/edges/{target}", "Remove edges",
            about: "Removes the edges to the target, either all or those of one type.", tag: writing, needs: [write],
            statuses: [404: "There is no such graph node or edge."], audit: .unlessOwn("graph_edge.deleted")
        ) { (_, edges: EdgeQuery, tx) -> Response<NoContent> in
            .noContent(stamp: try deleteEdges(from: edges.node.id, to: edges.target, edges.type, &tx).reply.stamp)
        },
    ]

    private static func response(
        _ written: Written, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<WrittenNode> {
        let node = tx.may(.read, .memory, "graph") ? try Node(written.id, tx) : nil
        return .with(written.reply, WrittenNode(id: written.id, node: node))
    }

    // MARK: - Shapes

    /// The JSON type of a node id in a lookup. It accepts any text, so that a malformed id gives 404 instead of 400.
    package static let reference = JSONType.text(bytes: 0...Int.max, format: "uuid")

    /// The response to a write. It has only the id if the caller may not read the graph.
    private struct WrittenNode: JSONView {
        let id: UUID, node: Node?

        static let schemaName: String? = "WrittenGraphNode"
        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .uuid, "The only field returned to a caller that may not read the graph."),
            .computed("type", \.node?.type, .optional(.name)),
            .computed("data", \.node?.data, .optional(.entries(of: .record))),
            .computed("edges", \.node?.edges, .optional(.record)),
        ]
    }

    package typealias Data = [(key: Name, value: JSONValue)]
    private static let data = JSONType<Data>.entries(of: .json, atMost: maximumFields, keyBytes: 0...Name.maximumBytes)

    package struct NodeID: JSONRecord {
        var id: String
        package static let fields: [JSONField<Self>] = [.required("id", \.id, reference, "The graph node's id.")]
    }

    package struct NewNode: JSONRecord {
        var type: Name = "", data: Data = [], edges: [Edge] = [], id: UUID?

        package static let requestSchemaName: String? = "NewGraphNode"
        package static let fields: [JSONField<Self>] = [
            .required("type", \.type, .name), .field("data", \.data, Graph.data, "At most 4,000 fields."),
            .field(
                "edges", \.edges, .list(of: .record, count: 0...Int.max),
                "Edges to other nodes, which do not have to exist."),
            .field("id", \.id, .optional(.uuid), "Generated by default."),
        ]

        package init() {}
    }

    package struct Patch: JSONRecord {
        var node = NodeID()
        /// Empty to leave the type unchanged.
        var type: Name = ""
        var data: Data??
        var fixed = FixedFields()

        package static let fields: [JSONField<Self>] = [
            .inline(\.node), .field("type", \.type, .name).refusingNull,
            .field("data", \.data, .optional(.nullable(Graph.data))), .fixed(["edges"], \.fixed),
        ]

        package init() {}
    }

    private struct PatchRequest: JSONRecord {
        var patch = Patch()

        static let requestSchemaName: String? = "GraphPatch"
        static let fields: [JSONField<Self>] = [.inline(\.patch)]
    }

    package struct Edge: JSONRecord {
        var target = UUID(high: 0, low: 0), type: Name = ""

        package static let schemaName: String? = "Edge"
        package static let fields: [JSONField<Self>] = [
            .required("to", \.target, .uuid), .required("type", \.type, .name),
        ]

        package init() {}
    }

    private struct EdgeRequest: JSONRecord {
        var node = NodeID(), edge = Edge()
        static let fields: [JSONField<Self>] = [.inline(\.node), .inline(\.edge)]
    }

    private struct EdgeQuery: JSONRecord {
        var node = NodeID(), target = "", type: Name?

        static let fields: [JSONField<Self>] = [
            .inline(\.node), .required("target", \.target, reference, "The target node of the edges."),
            .field("type", \.type, .optional(.anyName), "Only edges of this type."),
        ]
    }
}

extension Graph.NodeID {
    package init() { self.init(id: "") }
}
