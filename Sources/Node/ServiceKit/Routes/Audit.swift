import Engine
import JSON

/// The entry that a route or command writes to the audit log. All but `GET` routes must declare one.
///
/// An entry names the caller, the action and its target. It never contains deleted content or a secret. The node that
/// runs the handler publishes it, so a forwarded request has one entry.
package enum Audit: Sendable {
    /// An event of this type for each request, with the request's input as its data. Use it only for routes that
    /// ordinary agents cannot call, and whose input has no content.
    case always(String)
    /// An event of this type, unless an agent changes only its own data (`ObservedWrites`). Its data has the
    /// request's parameters, and the fields of the body that `with` names.
    case unlessOwn(String, with: [String] = [])
    /// The function that makes the change publishes events of these types, because it is shared by several routes or
    /// only it knows the details.
    case byHandler([String])
    case exempt(Exemption)

    /// The reason why a route is not audited. The API reference shows the raw value.
    package enum Exemption: String, Sendable {
        case readOnly = "It changes no stored data."
        case content = "It writes ordinary data, such as events, messages or values."
        case delivery = "It receives or acknowledges events or messages."
        case work = "It starts, steers or reports on work, and the events of that work record it."
        case agentState = "It maintains an agent's own registration or state."
        case connection = "It affects only the caller's connection."
        case provider = "It is passed on to a model provider."
        case delegated = "It calls other routes as the same caller, and their declarations apply."
    }

    /// The types of the events that it can publish.
    package var eventTypes: [String] {
        switch self {
        case .always(let type), .unlessOwn(let type, _): [type]
        case .byHandler(let types): types
        case .exempt: []
        }
    }

    /// A sentence for the API reference.
    var explanation: String {
        let types = eventTypes.map { "`\($0)`" }.joined(separator: ", ")
        return switch self {
        case .always, .byHandler: "Audit events: \(types)."
        case .unlessOwn: "Audit events: \(types), unless an agent changes only its own data."
        case .exempt(let reason): "Not audited. \(reason.rawValue)"
        }
    }

    /// Runs a route's handler, and publishes the declared event.
    func run(
        _ input: some JSONRecord, _ parameters: RequestParameters, _ tx: inout Transaction,
        _ handler: (inout Transaction) throws -> Outcome
    ) throws -> Outcome {
        switch self {
        case .byHandler, .exempt: return try handler(&tx)
        case .always(let type):
            return try PendingEntry(type: type, data: input.json, exemptsOwnData: false).run(&tx, handler)
        case .unlessOwn(let type, let fields):
            var data: [(key: String, value: JSONValue)] = []
            for place in RequestParameters.Place.allCases {
                data += parameters[place].entries.map { ($0.name, .string($0.value)) }
            }
            for field in fields {
                if let value = input.json[field] { data.append((field, value)) }
            }
            return try PendingEntry(type: type, data: .object(data), exemptsOwnData: true).run(&tx, handler)
        }
    }
}

/// The audit event of a request that may take several turns. It is published in the first turn that needs it, so a
/// client cannot avoid it by disconnecting halfway.
private struct PendingEntry: Sendable {
    let type: String, data: JSONValue, exemptsOwnData: Bool

    func run(_ tx: inout Transaction, _ handler: (inout Transaction) throws -> Outcome) throws(NodeError) -> Outcome {
        let (result, writes) = tx.observingWrites { tx in Result { try handler(&tx) } }
        let isDone = if case .success(.reply) = result { true } else { false }
        let isPublished = (isDone || writes.hasAny) && (writes.needsAudit || !exemptsOwnData)
        if isPublished { tx.audit(type, data) }
        let outcome = try result.mapError { NodeError($0) }.get()
        guard !isPublished, case .wait(var wait) = outcome, let next = wait.next else { return outcome }
        wait.next = { (tx) throws(NodeError) in try run(&tx) { try next(&$0) } }
        return .wait(wait)
    }
}
