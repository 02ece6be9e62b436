import Engine
import JSON
import Kit

/// What a client can ask of the graph.
package enum GraphRequest: ServiceRequest {
    /// `GET /api/nodes`: the newest first.
    case nodes(limit: Int)
    /// `POST /api/nodes`; the body is `{type, data, id}`.
    case postNode
    /// `GET /api/nodes/{id}`.
    case node(id: String)
    /// `PATCH /api/nodes/{id}`; the body is a merge patch (RFC 7396) of `{type, data}`.
    case patchNode(id: String)
    /// `DELETE /api/nodes/{id}`.
    case deleteNode(id: String)
    /// `POST /api/nodes/{id}/edges`; the body is `{to, type}`.
    case postEdge(node: String)
    /// `DELETE /api/nodes/{id}/edges/{target}?type=`; without a type, edges of every type.
    case deleteEdges(node: String, to: String, type: String?)

    package var needs: [Need] {
        switch self {
        case .nodes, .node: [.read(.memory, "graph")]
        case .postNode, .deleteNode, .postEdge, .deleteEdges: [.write(.memory, "graph")]
        // The answer shows the whole node.
        case .patchNode: [.write(.memory, "graph"), .read(.memory, "graph")]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .nodes: .list
        case .node: .read
        case .postNode, .patchNode, .deleteNode, .postEdge, .deleteEdges: .write
        }
    }
}
