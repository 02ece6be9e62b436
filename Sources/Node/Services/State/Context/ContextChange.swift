import CRDT
import Engine
import JSON

/// The event `ContextChanged` (docs/reference/shared-state.md#change-events).
struct ContextChange {
    enum Previous {
        case missing
        case value(JSONValue, written: HybridTimestamp?)
        case erased
    }

    /// The event omits a larger value, which would otherwise be stored three times.
    private static let maximumValueBytes = 16 << 10

    private let action: Contexts.Action, key: Contexts.Key, previous: Previous, value: JSONValue, agent: Name?
    var condition: ConditionalWrite?

    init(
        _ action: Contexts.Action, _ key: Contexts.Key, from previous: Previous, to value: JSONValue, by agent: Name?
    ) {
        (self.action, self.key, self.previous, self.value, self.agent) = (action, key, previous, value, agent)
    }

    /// Has the old values of removed keys erased, and publishes the removals.
    static func publishRemoval(
        _ action: Contexts.Action, of keys: [Name], in namespace: Name, by agent: Name?, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !keys.isEmpty else { return }
        try DeletedValues.erase(keys, in: namespace, &tx)
        for key in keys {
            try Self(action, Contexts.Key(namespace, key), from: .erased, to: .null, by: agent).publish(&tx)
        }
    }

    func publish(as id: UUID? = nil, _ tx: inout Transaction) throws(NodeError) {
        var (old, oldStamp) = (JSONValue?.none, JSONValue?.none)
        switch previous {
        case .missing: old = .some(.null)
        case .value(let value, let written):
            old = Self.published(value)
            if old != nil, let written { oldStamp = .string("\(written)") }
        case .erased: break
        }
        let new = Self.published(value)
        let omitted = (old == nil ? ["old_value"] : []) + (new == nil ? ["new_value"] : [])
        // Build a `JSONValue` directly, because a record type would serialize and parse the values again.
        let data = JSONValue.members([
            "namespace": .name(key.namespace), "action": .string(action.rawValue), "key": .name(key.name),
            "old_value": old ?? JSONValue.null, "new_value": new ?? JSONValue.null,
            "agent_id": JSONValue.optional(agent?.text), "omitted": omitted.isEmpty ? .none : JSONValue.texts(omitted),
            "old_stamp": oldStamp, "erased": action == .delete || action == .expire ? JSONValue.bool(true) : .none,
            ConditionalWrite.field: condition?.json,
        ])
        try tx.publish(
            topic: Contexts.topic(of: key.namespace), "ContextChanged", source: agent ?? Name(tx.settings.name),
            correlation: key.name, id: id, data)
    }

    /// Nil if the value is too large, or if the event would keep a blob alive.
    private static func published(_ value: JSONValue) -> JSONValue? {
        value.hasBlobReference || value.encoded().count > maximumValueBytes ? .none : .some(value)
    }
}
