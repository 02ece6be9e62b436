import CRDT
import JSON

/// A client's write that a concurrent one has replaced or voided (docs/reference/conflicts.md#lost-writes).
package struct LostWrite: Sendable {
    /// The size to which a report shortens the value, in bytes.
    private static let maximumShownBytes = 16 << 10

    package var kind = Conflict.Kind.overwrittenField
    package var document: String
    package let field: String
    package let stamp: HybridTimestamp
    /// Nil for a removal.
    package var value: [UInt8]?
    /// The value that has replaced it. A report never shows it, because the writer may not be allowed to read it.
    package let rival: [UInt8]?
    /// The subject of the writer's credential, and the agent as which it has written.
    package var subject: Name?, agent: Name?

    package init(_ field: String, of document: String, at stamp: HybridTimestamp, value: [UInt8]?, rival: [UInt8]?) {
        (self.field, self.document, self.stamp, self.value, self.rival) = (field, document, stamp, value, rival)
    }

    /// Every node that reports this write gives the event the same id.
    var id: UUID {
        let name = Array("\(document)/\(field)/\(stamp)".utf8)
        return UUID(computed: XXH64.hash(name.span.bytes), XXH64.hash(name.span.bytes, seed: 1))
    }

    var readers: EventReaders { EventReaders([subject, agent].compactMap { $0 }) }
    var byteCount: Int { 256 + (value?.count ?? 0) + (rival?.count ?? 0) }

    /// The `data` of its event.
    var json: JSONValue {
        let shown = value.map {
            String(decoding: $0.prefix(Self.maximumShownBytes), as: UTF8.self)
                + ($0.count > Self.maximumShownBytes ? "…" : "")
        }
        let kept = kind == .voidChange ? "the removal or demotion" : rival == nil ? "removed" : "a concurrent write"
        let conflict = Conflict(kind: kind, subject: document, detail: field, kept: kept, lost: shown ?? "removed")
        return conflict.json.overwritten(by: [
            "writer": .optional((agent ?? subject)?.text), "stamp": .string(stamp.description),
        ])
    }
}

/// Selects the fields of a document kind whose lost writes are reported.
package struct ClientFields: Sendable {
    let rule: FieldRule
    /// Turns the stored values into the client's. Returns nil if nothing of the write is lost.
    let interpret: @Sendable (LostWrite, DocumentMap) -> LostWrite?

    package init(
        _ rule: FieldRule, interpret: @escaping @Sendable (LostWrite, DocumentMap) -> LostWrite? = { write, _ in write }
    ) {
        (self.rule, self.interpret) = (rule, interpret)
    }
}
