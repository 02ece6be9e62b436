import CRDT
import Context
import Engine
import Graph
import JSON
import Kit

/// Several writes in one request, of which every node applies all or none.
///
/// The engine joins the entries of one request. The batch stages its writes in a transaction, and commits them once none was
/// refused. Each write goes through the function that a request of its own would call.
package struct Batch: Service {
    package typealias Request = BatchRequest

    /// The most writes of one batch.
    static let maximumWrites = 1_000

    package init() {}

    package func answer(
        _ request: BatchRequest, _ call: Call, _ body: RawSpan, _ context: inout Contexts, _ graph: Graph,
        _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let writes = try Write.all(body)
        tx.beginTransaction()
        var results: [Outcome] = []
        for write in writes {
            do throws(NodeError) {
                try tx.meter.require(for: "a batch with this write")
                results.append(try Self.stage(write, tx.caller, &context, graph, &tx))
            } catch {
                tx.endRehearsal()
                // The service has noted namespaces that do not exist after all.
                for case .context(_, let namespace, _) in writes.map(\.action) {
                    context.apply(.document(.context, key: Array(namespace.utf8)), tx)
                }
                throw error.located(at: write.location)
            }
        }
        let stamps = tx.commitTransaction()
        reaction.reply(call.id, .array(results.map { Self.json($0, stamps) }))
    }

    /// The head of the response that a write would get on its own, and the id of its event or node.
    private typealias Outcome = (reply: Reply, id: String?)

    private static func stage(
        _ write: Write, _ caller: Caller, _ context: inout Contexts, _ graph: Graph, _ tx: inout Transaction
    ) throws(NodeError) -> Outcome {
        let body = write.body.span.bytes
        let node: Graph.Answer
        switch write.action {
        case .event: break
        case .context(_, let namespace, _): try tx.check(.write, .context, namespace)
        case .postNode, .patchNode, .deleteNode, .postEdge, .deleteEdges: try tx.check(.write, .memory, "graph")
        }
        switch write.action {
        case .event:
            let (status, id) = try tx.stage(event: body)
            return (Reply(status: status), id?.text)
        case .context(let action, let namespace, let key):
            return (try context.write(action, key, in: namespace, caller, body, &tx).reply, nil)
        case .postNode: node = try graph.post(body, &tx)
        case .patchNode(let id): node = try graph.patch(id, body, &tx)
        case .deleteNode(let id): node = try graph.delete(id, &tx)
        case .postEdge(let from): node = try graph.postEdge(from: from, body, &tx)
        case .deleteEdges(let from, let to, let type):
            node = try graph.deleteEdges(from: from, to: to, type, &tx)
        }
        return (node.reply, node.node.dropping(bytes: DocumentKind.node.prefix.utf8.count))
    }

    /// `stamps` maps provisional stamps to final ones. A stamp of an earlier request is not among them.
    private static func json(_ outcome: Outcome, _ stamps: [HybridTimestamp: HybridTimestamp]) -> JSONValue {
        var fields: [(key: String, value: JSONValue)] = [("status", .number(Int(outcome.reply.status)))]
        if let id = outcome.id { fields.append(("id", .string(id))) }
        if let stamp = outcome.reply.stamp { fields.append(("stamp", .string((stamps[stamp] ?? stamp).description))) }
        return .object(fields)
    }
}

/// What a client can ask of a batch.
package enum BatchRequest: ServiceRequest {
    /// `POST /api/batch`; the body is `{writes}`.
    case write

    package var needs: [Need] { [] }
    package var traits: RequestTraits { .write }
}
