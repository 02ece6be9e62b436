import CRDT
import Engine
import JSON
import ServiceKit
import Soorma

private struct WorkingKey: JSONRecord {
    var plan = PlanPath(), key: Name = ""

    static let fields: [JSONField<Self>] = [
        .inline(\.plan), .required("key", \.key, .name, "1 to 1,024 bytes; slashes need not be escaped."),
    ]

    var field: String { "key/\(key)" }
    var writerField: String { "user/\(key)" }
}

private struct WorkingValue: JSONRecord {
    var path = WorkingKey(), value = JSONValue.null

    static let requestSchemaName: String? = "WorkingValue"
    static let fields: [JSONField<Self>] = [.inline(\.path), .required("value", \.value, .json)]
}

private struct WorkingEntry: JSONView {
    let tenant: Name, path: WorkingKey, field: DocumentMap.Field

    static let schemaName: String? = "WorkingMemory"
    static let fields: [JSONField<Self>] = [
        .computed("id", { "\($0.path.plan.id)/\($0.path.key)" }, .text), .computed("tenantId", \.tenant, .anyName),
        .computed("planId", \.path.plan.id, .anyName), .computed("key", \.path.key, .anyName),
        .computed("value", \.field.value, JSONType<JSONValue>.json.copied),
        .computed("updatedAt", \.field.wallMs, .time),
    ]

    init(_ path: WorkingKey, of tenancy: Tenancy, _ tx: borrowing Transaction) throws(NodeError) {
        guard let field = tx.documents.field(path.field, of: path.plan.workingMemory(of: tenancy)) else {
            throw .notFound("no \(path.key.shown) in the working memory of plan \(path.plan.id.shown); set it with PUT")
        }
        (tenant, self.path, self.field) = (tenancy.tenant, path, field)
    }
}

private struct KeyDeletion: JSONView {
    let existed: Bool, message: String

    static let fields: [JSONField<Self>] = [
        .computed("success", { _ in true }, .bool), .computed("deleted", \.existed, .bool, "Whether the key existed."),
        .computed("message", \.message, .text),
    ]
}

private struct WorkingDeletion: JSONView {
    let count: Int, message: String

    static let fields: [JSONField<Self>] = [
        .computed("success", { _ in true }, .bool), .computed("countDeleted", \.count, .count, "The number of keys."),
        .computed("message", \.message, .text),
    ]
}

/// Working memory is shared by the agents of a plan. The document `working/<tenant>/<plan>` has a field `key/<key>` for
/// each key, and `user/<key>` for the user that wrote it last.
extension SoormaMemory {
    static let workingRoutes: [Route<Self>] = [
        .memory(
            .put, "working/{plan_id}/{key...}", "Set a key of a plan's working memory", of: .tenant,
            statuses: [413: MemoryStatus.tooLong, 507: MemoryStatus.full], audit: .exempt(.content)
        ) { try $0.setWorking($1, of: $2, &$3) },
        .memory(
            .get, "working/{plan_id}/{key...}", "Read a key of a plan's working memory", of: .tenant,
            statuses: [404: "The key has no value."]
        ) { .ok(try WorkingEntry($1, of: $2, $3)) },
        .memory(
            .delete, "working/{plan_id}/{key...}", "Delete a key of a plan's working memory",
            about: "Succeeds even if the key does not exist.", of: .tenant, audit: .unlessOwn("working_memory.deleted")
        ) { (_, path: WorkingKey, tenancy, tx) -> Response<KeyDeletion> in
            let document = path.plan.workingMemory(of: tenancy)
            let exists = tx.documents.value(of: path.field, in: document) != nil
            let stamp =
                exists ? try tx.put(document, [.unset(field: path.field), .unset(field: path.writerField)]) : nil
            let message = exists ? "deleted \(path.key)" : "there was no \(path.key) in plan \(path.plan.id)"
            return .ok(KeyDeletion(existed: exists, message: message), stamp: stamp)
        },
        .memory(
            .delete, "working/{plan_id}", "Delete a plan's working memory", of: .tenant,
            audit: .unlessOwn("working_memory.deleted")
        ) {
            (_, plan: PlanPath, tenancy, tx) -> Response<WorkingDeletion> in
            let document = plan.workingMemory(of: tenancy)
            let count = tx.documents.keyCount(document)
            let stamp = tx.documents.exists(document) ? try tx.put(document, [.remove]) : nil
            return .ok(WorkingDeletion(count: count, message: "deleted \(count) keys of plan \(plan.id)"), stamp: stamp)
        },
    ]

    private mutating func setWorking(
        _ request: WorkingValue, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Response<WorkingEntry> {
        let (path, value) = (request.path, request.value.encoded())
        try MemoryChanges.check(value, path.key.text)
        let document = path.plan.workingMemory(of: tenancy)
        let old = tx.documents.value(of: path.field, in: document)
        var stamp: HybridTimestamp?
        if !tx.documents.exists(document) {
            var changes = MemoryChanges(nil)
            try changes.set(path.writerField, tenancy.user.encoded())
            try changes.set(path.field, value)
            stamp = try write(.working, Tenancy.key(tenancy.tenant, path.plan.id), changes, &tx)
        } else if old != value {
            // Bypass `MemoryChanges`: working memory is never returned whole, so its total size is not limited.
            if old == nil { try checkCapacity(of: document, plan: path.plan.id, tx) }
            // Both fields get one stamp, so they stay together in a merge.
            stamp = try tx.put(
                document,
                [.set(field: path.field, value: value), .set(field: path.writerField, value: tenancy.user.encoded())])
        }
        return .ok(try WorkingEntry(path, of: tenancy, tx), stamp: stamp)
    }

    private mutating func checkCapacity(of document: String, plan: Name, _ tx: borrowing Transaction) throws(NodeError)
    {
        do throws(NodeError) {
            try tx.checkCapacity(
                of: document, prefix: "key/", limit: index.maximumKeys,
                unit: "keys in the working memory of plan \(plan.shown)", remedy: "delete or combine some")
        } catch { throw .noRoom(&index.refused, error.message) }
    }
}

extension PlanPath {
    /// The name of the document.
    fileprivate func workingMemory(of tenancy: Tenancy) -> String {
        DocumentKind.working.name(Tenancy.key(tenancy.tenant, id))
    }
}

extension DocumentMap {
    /// The keys of a working memory that a user wrote last.
    func keys(writtenBy user: Name, in document: String) -> [String] {
        let user = user.encoded()
        return fields(of: document, prefix: "user/").filter { $0.value == user }.map { $0.name.dropping(bytes: 5) }
    }

    /// The number of keys in a working memory.
    func keyCount(_ document: String) -> Int {
        let name = Array(document.utf8)
        var count = 0
        readFields(of: name.span.bytes, inOrder: false) { field, _, _ in if field.starts(with: "key/") { count += 1 } }
        return count
    }
}
