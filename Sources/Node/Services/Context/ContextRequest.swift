import Engine
import JSON
import Kit

/// What a client can ask about shared context.
package enum ContextRequest: ServiceRequest {
    /// `GET /api/context`: the namespaces, by name, after one of them.
    case namespaces(after: String?, limit: Int)
    /// `GET /api/context/{namespace}`: the keys, by name, after one of them; or those with some of the words, the best first.
    case entries(namespace: String, words: String? = nil, after: String?, limit: Int, withValues: Bool)
    /// `GET /api/context/{namespace}/{key}`.
    case value(namespace: String, key: String, ContextCondition? = nil)
    /// `PUT /api/context/{namespace}/{key}`; the body is `{value, agent_name, ttl_ms}`.
    case set(namespace: String, key: String, ContextCondition? = nil)
    /// `PATCH /api/context/{namespace}/{key}`; the body is `{value, agent_name}`, the value a merge patch (RFC 7396).
    case patch(namespace: String, key: String, ContextCondition? = nil)
    /// `DELETE /api/context/{namespace}/{key}`.
    case delete(namespace: String, key: String, ContextCondition? = nil)
    /// `GET /api/context/{namespace}/history`: the newest first.
    case history(namespace: String, key: String?, PageRequest)
    /// `GET /api/context/{namespace}/watch`: changes as Server-Sent Events, of all agents if none is named.
    case watch(namespace: String, agents: [String], cursor: String?)

    package var needs: [Need] {
        switch self {
        case .namespaces: [.read(.context)]
        case .entries(let namespace, _, _, _, _), .value(let namespace, _, _), .history(let namespace, _, _),
            .watch(let namespace, _, _):
            [.read(.context, namespace)]
        case .set(let namespace, _, _), .delete(let namespace, _, _): [.write(.context, namespace)]
        // The answer shows the whole value.
        case .patch(let namespace, _, _): [.write(.context, namespace), .read(.context, namespace)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .namespaces, .entries, .history: .list
        case .value: .read
        case .set, .patch, .delete: .write
        case .watch: RequestTraits(.stream)
        }
    }
}
