import CRDT
import Context
import Engine
import JSON
import ServiceKit

/// Atomic batches: several writes in one request, of which every node applies all or none.
///
/// The engine groups the log entries of one request. A batch stages its writes, and commits them if none was refused.
/// Each write goes through the same function as the equivalent standalone request.
package struct Batch: Service, ~Copyable {
    static let maximumWrites = 1_000
    /// The same limit as for an event that is posted on its own.
    private static let maximumEventBytes = 1 << 20

    package static let routes: [Route<Self>] = [
        Route(
            .post, "/api/batch", "Apply several writes atomically",
            about: """
                Every node applies and stores either all of the writes or none. Each write behaves like the \
                corresponding single request, and may depend on earlier writes of the batch. If one is refused, \
                nothing is written. Give events and graph nodes your own ids to make the batch safe to repeat.
                """, tag: Tag("Batches", label: "batch"), needs: [],
            statuses: [
                200: "The result of each write, in the same order.",
                404: "A write changes something that does not exist.",
                413: "The batch has more than 1,000 writes or 4 MiB, or would add more than 10 MiB to the log.",
                422: "The batch exceeds the work limit of one request.",
            ], audit: .byHandler(["context.deleted", "graph_node.deleted", "graph_edge.deleted"]),
            rawBody: NewBatch.self
        ) { (_, _: NoInput, body, tx) in .ok(try run(body, &tx)) }.with { $0.maximumBodyBytes = 4 << 20 }
            .example(#"{"writes":[{"context":{"namespace":"plans","key":"goal","value":"ship"}}]}"#)
    ]

    package init() {}

    /// Applies all writes of a batch, or none if one is refused. The body is scanned in place, so that events are not
    /// parsed into a `JSONValue`.
    private static func run(_ body: RawSpan, _ tx: inout Transaction) throws(NodeError) -> [WriteResult] {
        let writes = try elements(of: body)
        var namespaces: [Name] = []
        var audited: [(type: String, data: JSONValue)] = []
        do throws(NodeError) {
            let (results, stamps) = try tx.staged { tx in
                var results: [WriteResult] = []
                for (index, value) in writes.enumerated() {
                    var location = "writes[\(index)]"
                    do throws(NodeError) {
                        let (kind, method, resource) = try identify(value, body)
                        location += "." + kind.resource
                        try tx.meter.require(for: "a batch with this write")
                        let write = try kind.read(body.extracting(resource.range))
                        if let write = write as? Contexts.Write { namespaces.append(write.key.namespace) }
                        let (result, observed) = tx.observingWrites { tx in
                            Result { () throws(NodeError) in try write.stage(method, &tx) }
                        }
                        results.append(try result.get())
                        if observed.needsAudit, let type = write.auditType { audited.append((type, write.json)) }
                    } catch {
                        throw error.located(at: location)
                    }
                }
                return results
            }
            for (type, data) in audited { tx.audit(type, data) }
            // Until the commit, a write has only a provisional timestamp. `stamps` maps those to the final ones. A
            // timestamp that is not in `stamps` belongs to an earlier request, and is already final.
            return results.map { WriteResult(status: $0.status, id: $0.id, stamp: $0.stamp.map { stamps[$0] ?? $0 }) }
        } catch {
            // The batch was rolled back, but `Contexts` has already added the batch's new namespaces to its in-memory
            // set. Make it check each of them against the documents again.
            try tx.with(Contexts.self) { contexts, tx in
                for namespace in namespaces { contexts.apply(.document(.context, key: namespace), tx) }
            }
            throw error
        }
    }

    private static func elements(of body: RawSpan) throws(NodeError) -> [JSONScanner.Value] {
        var (found, kind, unknown) = ([JSONScanner.Value](), JSONScanner.Kind?.none, String?.none)
        try JSONScanner.oneObject(body, "the body") { (scanner, key) throws(JSONError) in
            let name = JSONText.text(key, body)
            if name == "writes" {
                guard kind == nil else { throw .twice(key) }
                kind = try scanner.peek(body)
            } else {
                unknown = unknown ?? name
            }
            if name == "writes", kind == .array {
                _ = try scanner.array(body) { (scanner) throws(JSONError) in found.append(try scanner.value(body)) }
            } else {
                _ = try scanner.value(body)
            }
        }
        if let unknown { throw .unknown(field: unknown, known: ["writes"]) }
        guard kind == .array else {
            throw .invalid(field: "writes", "required, an array of 1 to \(maximumWrites) writes")
        }
        guard (1...maximumWrites).contains(found.count) else {
            throw NodeError(
                found.isEmpty ? .invalidRequest : .tooLarge,
                "writes: a batch has 1 to \(maximumWrites) writes, and this one has \(found.count)"
                    + (found.isEmpty ? "" : "; split it into several batches"), field: "writes")
        }
        return found
    }

    /// Parses one element of `writes`. Returns its type, its HTTP method, and the JSON object with its arguments.
    private static func identify(
        _ value: JSONScanner.Value, _ body: RawSpan
    ) throws(NodeError) -> (kind: any Write.Type, method: String, resource: JSONScanner.Value) {
        let names = ["event", "context", "node", "edge"]
        guard value.kind == .object else { throw .invalid("expected an object, found \(value.kind.phrase)") }
        let fields = try Members(value, body)
        try fields.checkNames(names + ["method"])
        let things = fields.all.filter { $0.name != "method" }
        guard things.count == 1, let (name, resource) = things.first else {
            throw .invalid("expected one of \(names.joined(separator: ", ")), found \(things.count) of them")
        }
        guard resource.kind == .object else {
            throw .invalid(field: "\(name)", "expected an object, found \(resource.kind.phrase)")
        }
        let kinds = NewBatch.kinds.filter { $0.resource == name }
        var method = kinds[0].methods[0]
        if let given = fields["method"], given.kind != .null {
            method = given.kind == .string ? JSONText.text(given, body) : ""
        }
        guard let kind = kinds.first(where: { $0.methods.contains(method) }) else {
            throw .invalid(
                field: "method", "expected \(kinds.flatMap { $0.methods }.joined(separator: " or ")) with \(name)")
        }
        guard name != "event" || resource.range.count <= maximumEventBytes else {
            throw NodeError(.tooLarge, "an event may have at most \(maximumEventBytes) bytes; shorten its payload")
        }
        return (kind, method, resource)
    }
}

extension Members {
    fileprivate func checkNames(_ known: [String]) throws(NodeError) {
        if let other = all.first(where: { !known.contains($0.name) }) {
            throw .unknown(field: other.name, known: known)
        }
    }
}
