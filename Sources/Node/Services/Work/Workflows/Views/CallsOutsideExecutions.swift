import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// One page of the model calls that belong to no execution, the newest first.
///
/// No document lists them, so they are read from their events on `Spending.topic`, and last as long as those are retained.
struct CallsOutsideExecutions {
    private(set) var found: [(position: CostQuery.Position, call: CallCost)] = []
    /// The stamp at which the search has stopped; nil if there are no older calls.
    private(set) var end: HybridTimestamp?

    /// - Throws: To wait for the archive.
    init(_ query: CostQuery, _ tx: borrowing Transaction) throws(NodeError) {
        guard query.workflow == nil, query.execution == nil, tx.may(.read, .topic, Name(Spending.topic)) else { return }
        let (key, agent) = (SearchKey.address(.bus, Name(Spending.topic).canonical), query.agent?.canonical)
        let page = try tx.search(key, before: query.page.cursor?.created, most: query.page.lookahead) { view, json in
            if let agent, !json.extracting(view.agent).isEqual(to: agent) { return false }
            return Name(canonical: json.extracting(view.correlation))?.executionAndPart == nil
        }
        end = page.events.count == query.page.lookahead ? page.events.last?.stamp : page.next
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        for event in page.events {
            let atMs = tx.wallMs(of: event.stamp)
            let json = tx.events.readHistory(event, for: tx.caller) { tx.meter.parse($0) }
            if query.includes(timeMs: atMs), let call = json.flatMap({ Self.call(in: $0, atMs: atMs) }),
                query.matches(call)
            {
                found.append((CostQuery.Position(created: event.stamp), call))
            }
            if tx.meter.isOver(slice) {
                end = event.stamp
                break
            }
        }
        if let stamp = end, tx.wallMs(of: stamp) < query.fromMs ?? 0 { end = nil }
    }

    private static func call(in event: JSONValue, atMs: UInt64) -> CallCost? {
        guard let id = event["id"]?.string, let data = event["data"],
            let usage = try? Usage(json: data, envelope: ["agent_id", "task_id", "estimated", "payers"])
        else { return nil }
        let agent = Name(data["agent_id"]?.string ?? "")
        return CallCost(execution: "", workflow: "", agent: agent, part: id, number: 0, usage: usage, atMs: atMs)
    }
}
