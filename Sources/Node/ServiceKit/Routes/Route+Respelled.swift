import Engine
import JSON

extension Route where Owner: ~Copyable {
    /// An adapter's copy of a route. It has the same input, grants and handler, but renames the fields of responses
    /// (`FieldMapping`).
    package init<Native: ~Copyable>(_ route: Route<Native>, under prefix: String, tag: Tag, spelling: FieldMapping) {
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
                Rewritten(native: try parse(parameters, body)) { json, _ in spelling.convert(json, along: schema) }
            })
    }

    /// Makes a list route accept `offset`. With `offset` or `limit`, it responds with an `OffsetPage` instead of an array.
    /// Routes that are not lists are returned unchanged.
    package var pagedByOffset: Self {
        guard case .parsed(let parse) = handler, let at = operation.statuses.firstIndex(where: { $0.code == 200 }),
            let array = operation.statuses[at].schema, case .array = array
        else { return self }
        let layout = RequestLayout<OffsetWindow>(.get, "")
        var paged = operation
        paged.parameters.removeAll { $0.name == "limit" }
        paged.parameters +=
            Operation(.get, "", "", tag: operation.tag, input: OffsetWindow.self, output: NoContent.self).parameters
        paged.statuses[at].schema = .anyOf([array, OffsetPage.jsonType.schema(.response)])
        return Self(
            operation: paged,
            handler: .parsed { (parameters, body) throws(NodeError) in
                var (own, native) = (RequestParameters(), parameters)
                for name in ["offset", "limit"] { own.query[name] = native.query.removeValue(forKey: name) }
                guard !own.query.isEmpty else { return try parse(parameters, body) }
                let window = try layout.read(own, body: RawSpan(), .strict)
                native.query["limit"] = "\(window.lookahead)"
                return Rewritten(native: try parse(native, body)) { json, head in
                    defer { head.cursor = nil }
                    let all = json.elements ?? []
                    let items = Array(all.dropFirst(window.offset).prefix(window.limit))
                    return OffsetPage(items, window, total: all.count, isCut: head.cursor != nil).json
                }
            })
    }
}

/// The parameters of a list that is paged by position.
package struct OffsetWindow: JSONRecord {
    package private(set) var offset = 0, limit = Paging.defaultLimit

    package static let fields: [JSONField<Self>] = [
        .field("offset", \.offset, .integer(0...10_000), "The number of items to skip."),
        .field("limit", \.limit, .integer(1...1_000), "The maximum number of items."),
    ]

    package init() {}

    /// The number of items to read for a page. `total` is exact only for a shorter list.
    package var lookahead: Int { offset + limit + 1_000 }
}

package struct OffsetPage: JSONView {
    private let items: [JSONValue], window: OffsetWindow, total: Int, hasMore: Bool

    package static let fields: [JSONField<Self>] = [
        .computed("data", \.items, .list(of: .object)),
        .computed("total", \.total, .count, "Counted up to 1,000 items beyond this page."),
        .computed("offset", \.window.offset, .count), .computed("limit", \.window.limit, .count),
        .computed("hasMore", \.hasMore, .bool),
    ]

    /// Pass `isCut` if the list has more than `total` items.
    package init(_ items: [JSONValue], _ window: OffsetWindow, total: Int, isCut: Bool = false) {
        (self.items, self.window, self.total) = (items, window, total)
        hasMore = isCut || window.offset + items.count < total
    }
}

/// A handler whose responses are changed by `rewrite`.
private final class Rewritten: Invocation {
    let native: any Invocation
    let rewrite: @Sendable (JSONValue, inout Reply) -> JSONValue

    init(native: any Invocation, rewrite: @escaping @Sendable (JSONValue, inout Reply) -> JSONValue) {
        (self.native, self.rewrite) = (native, rewrite)
    }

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
        case .reply(var head, let body) where !body.isEmpty:
            meter.charge(steps: Meter.steps(toParse: body.span.bytes))
            guard let json = try? JSONValue(body) else {
                throw NodeError(.tooMuchWork, "the response is nested too deeply to convert; read it under /api")
            }
            let rewritten = rewrite(json, &head)
            return .reply(head, body: rewritten.encoded())
        case .wait(var wait):
            wait.timeout = { [timeout = wait.timeout] in try self.convert(timeout(), meter) }
            if let next = wait.next { wait.next = { (tx) throws(NodeError) in try self.convert(next(&tx), tx.meter) } }
            return .wait(wait)
        case .reply, .sent, .proposed, .restart: return outcome
        }
    }
}
