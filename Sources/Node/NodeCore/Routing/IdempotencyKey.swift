import CRDT
import Engine
import JSON
import ServiceKit

/// The header `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header).
///
/// No node keeps a table of keys. Instead, the key is hashed into the `id` of the resource that the request creates,
/// and every node derives the same id. So a retry is recognized at any node, by the service's own check for a known id.
enum IdempotencyKey {
    static let header = "Idempotency-Key"

    /// Refuses a key that the route would ignore.
    static func check(_ key: String, for operation: Operation) throws(NodeError) {
        guard operation.idempotency != .none else {
            throw .invalid(field: header, "this route does not support idempotency keys; leave the header out")
        }
        guard (1...255).contains(key.utf8.count) else { throw .invalid(field: header, "expected 1 to 255 bytes") }
    }

    /// Returns the body with an `id` that is derived from the key. The caller and the path are hashed too, so different
    /// clients can use the same key.
    static func body(
        _ body: RawSpan, withIDFrom key: String, _ endpoint: Endpoint, _ parameters: RequestParameters, _ caller: Caller
    ) throws(NodeError) -> [UInt8] {
        guard case .object(let fields)? = body.isEmpty ? .object([]) : try? JSONValue(request: body) else {
            throw .invalid(field: header, "the body must be one valid JSON object; give each of several events an `id`")
        }
        guard fields.allSatisfy({ $0.key != "id" || $0.value == .null }) else {
            throw .invalid(field: header, "the body has an `id`; send only one of the two")
        }
        var seed: [UInt8] = []
        let path = endpoint.pathNames.map { parameters.path[$0] ?? "" }
        for part in [key, caller.rights.subject, caller.agent?.text ?? "", endpoint.key] + path {
            seed.append(text: part)
        }
        let id = UUID(random: XXH64.hash(seed.span.bytes), XXH64.hash(seed.span.bytes, seed: 1))
        return JSONValue.object(fields.filter { $0.key != "id" } + [("id", .string(id.text))]).encoded()
    }
}
