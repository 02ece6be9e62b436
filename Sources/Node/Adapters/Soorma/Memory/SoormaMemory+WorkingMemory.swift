import CRDT
import Engine
import JSON
import Kit
import Soorma

/// What the agents of a plan share: the document `working/<tenant>/<plan>` has a field `key/<key>` for each key.
extension SoormaMemory {
    private static let prefix = "key/"

    private static func field(_ key: String) throws(NodeError) -> String {
        guard (1...Name.maximumBytes).contains(key.utf8.count) else {
            throw .invalid("key: must have 1 to \(Name.maximumBytes) bytes")
        }
        return prefix + key
    }

    private static func document(_ plan: String, _ tenancy: Tenancy) -> String {
        DocumentKind.working.name(Tenancy.key(tenancy.tenant, plan))
    }

    mutating func setWorking(
        _ key: String, of plan: String, _ tenancy: Tenancy, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let field = try Self.field(key)
        let body = try RequestBody(soorma: bytes)
        guard let value = (body["value"] ?? (body.isNull("value") ? .null : nil))?.encoded() else {
            throw .invalid(field: "value", "required, any JSON value")
        }
        try MemoryChanges.check(value, key)
        let document = Self.document(plan, tenancy)
        let old = tx.documents.value(of: field, in: document)
        var reply = Reply(status: 200)
        if !tx.documents.exists(document) {
            var changes = MemoryChanges(nil)
            try changes.set(field, value)
            reply = try write(.working, Tenancy.key(tenancy.tenant, plan), changes, &tx)
        } else if old != value {
            // Without `MemoryChanges`: working memory is never shown as a whole, and may be of any length.
            let count = old == nil ? tx.documents.keyCount(document) : 0
            guard count < index.maximumKeys else {
                throw .noRoom(
                    &index.refused,
                    "the working memory of plan \(plan.prefix(64)) has \(count) keys, which is the most; delete some, "
                        + "or put more into one of them")
            }
            reply.stamp = try tx.put(document, [.set(field: field, value: value)])
        }
        return Answer(try working(key, of: plan, tenancy, tx), reply)
    }

    func working(
        _ key: String, of plan: String, _ tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> [UInt8] {
        guard let field = tx.documents.field(try Self.field(key), of: Self.document(plan, tenancy)) else {
            throw .notFound("no \(key.prefix(64)) in the working memory of plan \(plan.prefix(64)); PUT sets one")
        }
        return [UInt8](object: [
            ("id", "\(plan)/\(key)".json), ("tenantId", tenancy.tenant.json), ("planId", plan.json), ("key", key.json),
            ("value", field.value), ("updatedAt", JSONValue.time(field.wallMs).encoded()),
        ])
    }

    /// Removes a key. That it does not exist is no mistake.
    func deleteWorking(
        _ key: String, of plan: String, _ tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let (field, document) = (try Self.field(key), Self.document(plan, tenancy))
        var reply = Reply(status: 200)
        let exists = tx.documents.value(of: field, in: document) != nil
        if exists { reply.stamp = try tx.put(document, [.unset(field: field)]) }
        let body = JSONValue.object([
            ("success", .bool(true)), ("deleted", .bool(exists)),
            ("message", .string(exists ? "deleted \(key)" : "there was no \(key) in plan \(plan)")),
        ])
        return Answer(body.encoded(), reply)
    }

    /// Removes all keys of a plan.
    func deleteWorking(
        of plan: String, _ tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let document = Self.document(plan, tenancy)
        var reply = Reply(status: 200)
        let count = tx.documents.keyCount(document)
        if tx.documents.exists(document) { reply.stamp = try tx.put(document, [.remove]) }
        let body = JSONValue.object([
            ("success", .bool(true)), ("countDeleted", .number(count)),
            ("message", .string("deleted \(count) keys of plan \(plan)")),
        ])
        return Answer(body.encoded(), reply)
    }
}

extension DocumentMap {
    /// How many keys a working memory has.
    fileprivate func keyCount(_ document: String) -> Int {
        let name = Array(document.utf8)
        var count = 0
        readFields(of: name.span.bytes, inOrder: false) { _, _, _ in count += 1 }
        return count
    }
}
