import CRDT
import JSON

/// A cache of parsed definitions, limited by their size.
struct ParsedWorkflows: Sendable {
    private var known = Cache<String, (source: JSONValue, workflow: Workflow, name: Name?)>(
        maximumCount: 1_024, maximumCost: 4 * Meter.stepsPerUnit)

    subscript(key: String) -> Workflow? { known[key]?.workflow }

    /// Parses a definition, unless the same one was parsed under this key. Versions are not cryptographic hashes, so a
    /// key alone must not identify a definition that any caller can supply.
    mutating func parse(_ source: JSONValue, as key: String, of name: Name? = nil, _ meter: Meter) throws(NodeError)
        -> Workflow
    {
        if let found = known[key], found.source == source { return found.workflow }
        let workflow = try Workflow(source)
        let cost = Meter.steps(toParse: source.encoded().span.bytes) + 100 * workflow.steps.count
        meter.charge(steps: cost)
        known.insert((source, workflow, name), for: key, cost: cost)
        return workflow
    }

    /// Frees all versions of a deleted workflow.
    mutating func remove(_ name: Name) { known.removeAll { $0.name == name } }
}
