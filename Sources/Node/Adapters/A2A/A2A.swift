import JSON
import PartFormats
import ServiceKit

/// The Agent2Agent protocol over JSON-RPC, in the versions 1.0 and 0.3 (docs/guides/a2a.md).
///
/// Each agent of the cluster has a card and an endpoint, and the cluster has one that routes by skill. A message becomes a
/// task, so the agent need not know the protocol and can be connected to any node. The two versions share an endpoint,
/// because their methods have different names.
package struct A2A: Service, ~Copyable {
    package init() {}

    static let headers: [StaticString] = ["a2a-version", "idempotency-key"]
    /// The size limit of a request, and of all in it that is not the content of a file.
    static let maximumBodyBytes = 8 << 20, maximumBytesWithoutFiles = 1 << 20

    private static var tooLarge: Exchange {
        let message = "the body is larger than 1 MiB without its files; send large content as a file part"
        return Exchange(nil, .end(NodeError(.tooLarge, message).json, status: 413))
    }

    /// Handles `POST /a2a/{agent_id}`, or `POST /a2a` if `agent` is nil.
    static func begin(_ call: AdapterCall, to agent: String?) -> Exchange {
        // Base64 is cheap to parse. A large body with many values is refused before that work.
        let body = call.body
        guard body.count <= maximumBytesWithoutFiles || Meter.steps(toParse: body.span.bytes) <= Meter.stepsPerUnit / 2
        else { return tooLarge }
        let request: RemoteCall
        do throws(RemoteCall.Fault) { request = try RemoteCall(body) } catch {
            return Exchange(nil, .end(RemoteCall.refusal(error)))
        }
        let files = (request.params["message"]?["parts"]?.elements ?? []).compactMap(A2AVersion.content)
        guard files.reduce(body.count, { $0 - ($1.string?.utf8.count ?? 0) }) <= maximumBytesWithoutFiles else {
            return tooLarge
        }
        // A notification could not receive an error, and A2A defines none.
        guard request.id != nil else { return Exchange(nil, .end(RemoteCall.refusal(.request), status: 400)) }
        let known = A2ARequest(
            request: request, target: agent, base: call.base, atMs: call.atMs,
            idempotencyKey: call.headers["idempotency-key"], uniqueID: call.uniqueID)
        let version = (call.headers["a2a-version"] ?? "").split(separator: ".")
        guard version.isEmpty || version[0] == "1" || version.starts(with: ["0", "3"]) else {
            let message = "A2A-Version \(version.joined(separator: ".").prefix(16)) is not supported; use 1.0 or 0.3"
            return Exchange(nil, known.refuse(.versionNotSupported, message))
        }
        return call.begin(as: call.agent ?? "a2a", refuse: { known.refuse(.internal, $0) }) { agent in
            var request = known
            request.agent = agent
            return request.respond()
        }
    }
}

/// The errors of A2A 1.0, section 5.4, and of JSON-RPC.
enum A2AError: Int {
    case taskNotFound = -32_001, taskNotCancelable = -32_002, pushNotificationNotSupported = -32_003
    case unsupportedOperation = -32_004, extendedAgentCardNotConfigured = -32_007, versionNotSupported = -32_009
    case methodNotFound = -32_601, invalidParams = -32_602, `internal` = -32_603

    /// The `data` of an error response: a `google.rpc.ErrorInfo` whose reason is the name of the case.
    func details(code: JSONValue?) -> JSONValue {
        let reason = "\(self)".map { $0.isUppercase ? "_\($0)" : $0.uppercased() }.joined()
        let info = JSONValue.members([
            "@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": .string(reason),
            "domain": "a2a-protocol.org",
            "metadata": code.map { ["code": $0] },
        ])
        return [info]
    }
}

extension JSONValue {
    /// The value with the fields of all objects in order. Protobuf encodes the same map in different orders.
    var withSortedFields: JSONValue {
        switch self {
        case .null, .bool, .number, .string: self
        case .array(let elements): .array(elements.map(\.withSortedFields))
        case .object(let fields):
            .object(
                fields.sorted { $0.key.utf8.lexicographicallyPrecedes($1.key.utf8) }.map {
                    ($0.key, $0.value.withSortedFields)
                })
        }
    }

    /// A field of a request. ProtoJSON allows its name in snake case too, and treats null and "" as unset.
    func field(_ name: String) -> JSONValue? {
        let snakeCase = name.map { $0.isUppercase ? "_" + $0.lowercased() : String($0) }.joined()
        return (self[name] ?? self[snakeCase]).flatMap { $0 == .null || $0 == "" ? nil : $0 }
    }
}
