import Engine
import JSON

extension Route {
    /// An adapter's copy of a route. It has the same input, grants and handler, but renames the fields of responses
    /// (`FieldMapping`).
    package init<Native>(_ route: Route<Native>, under prefix: String, tag: Tag, spelling: FieldMapping) {
        guard case .parsed(let parse) = route.handler else { preconditionFailure("a direct handler responds itself") }
        let schema = route.operation.statuses.first { $0.code < 300 }?.schema ?? .any
        var operation = route.operation
        (operation.path, operation.tag, operation.listSource) = (prefix + operation.path, tag, Native.self)
        for (index, status) in operation.statuses.enumerated() where status.code < 300 {
            operation.statuses[index].schema = status.schema.map { spelling.convert($0) }
        }
        self.init(
            operation: operation,
            handler: .parsed { (parameters, body) throws(NodeError) in
                Respelled(native: try parse(parameters, body), spelling: spelling, schema: schema)
            })
    }
}

private struct Respelled: Invocation {
    let native: any Invocation
    let spelling: FieldMapping
    let schema: Schema

    var isCoordinated: Bool { native.isCoordinated }

    func coordinator(_ tx: inout Transaction) throws(NodeError) -> Coordinator? { try native.coordinator(&tx) }

    func run(_ body: RawSpan, _ tx: inout Transaction) throws(NodeError) -> Outcome {
        try convert(native.run(body, &tx), tx.meter)
    }

    func confirm(_ proposal: JSONValue, _ tx: inout Transaction) throws(NodeError) -> Outcome? {
        guard let outcome = try native.confirm(proposal, &tx) else { return nil }
        return try convert(outcome, tx.meter)
    }

    private func convert(_ outcome: Outcome, _ meter: Meter) throws(NodeError) -> Outcome {
        switch outcome {
        case .reply(let head, let body) where !body.isEmpty:
            meter.charge(steps: Meter.steps(toParse: body.span.bytes))
            guard let json = try? JSONValue(body) else {
                throw NodeError(
                    .tooMuchWork, "the response is nested too deeply to convert; read it under /api")
            }
            return .reply(head, body: spelling.convert(json, along: schema).encoded())
        case .wait(var wait):
            wait.timeout = { [timeout = wait.timeout] in try convert(timeout(), meter) }
            if let next = wait.next { wait.next = { (tx) throws(NodeError) in try convert(next(&tx), tx.meter) } }
            return .wait(wait)
        case .reply, .sent, .proposed, .restart: return outcome
        }
    }
}
