import JSON
import ServiceKit

extension Dialect {
    /// The conventions of Soorma's services, which use FastAPI. Its SDKs read the reason of an error from `detail`.
    package static let soorma = {
        var dialect = Dialect()
        (dialect.strictness, dialect.invalidStatus, dialect.streamsToBrowsers) = (.ignoringUnknownFields, 422, false)
        // Only these routes keep tenants apart, so the tokens of tenants are accepted nowhere else.
        dialect.audience = "Soorma"
        dialect.errorBody = { error in
            guard case .object(let fields) = error.json else { return .null }
            return .object(fields + [("detail", .string(error.message))])
        }
        return dialect
    }()
}

/// A request body from Soorma's SDKs, whose models have a JSON name (`agentId`) and a Python name (`agent_id`) for each
/// field. Either is accepted, but not both at once. Declare fields with the JSON name.
package protocol SoormaBody: JSONRecord {}

extension SoormaBody {
    package static func normalized(_ json: JSONValue) throws(NodeError) -> JSONValue { json.camelCased() }
}

extension JSONValue {
    /// Renames the fields of an object from `agent_id` to `agentId`. With `known`, a field is renamed only if its new
    /// name is in that list.
    package func camelCased(known: [String]? = nil) -> JSONValue {
        guard case .object(let fields) = self else { return self }
        return .object(
            fields.map { key, value in
                let name = Self.camelCase(key)
                return (known?.contains { $0.isSame(as: name) } ?? true ? name : key, value)
            })
    }

    /// The object in the field `name`, or the whole body if there is no such field.
    package func unwrapping(_ name: String) throws(NodeError) -> JSONValue {
        guard case .object(let fields) = self, let inner = fields.first(where: { $0.key.isSame(as: name) })?.value
        else { return self }
        guard case .object = inner else { throw NodeError.expected("an object", found: inner).located(at: name) }
        return inner
    }
}

extension NodeError {
    /// The error for a write that would exceed a limit. Increments the service's `refused` counter.
    package static func noRoom(_ refused: inout Int, _ message: String) -> NodeError {
        refused += 1
        return NodeError(.limitReached, message)
    }

    package static func notIndexed(_ count: Int) -> NodeError {
        .unavailable("this node still has \(count) documents to index; retry in a moment or at another node")
    }
}
