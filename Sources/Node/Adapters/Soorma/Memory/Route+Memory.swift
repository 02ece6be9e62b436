import CRDT
import Engine
import JSON
import ServiceKit
import Soorma

/// The owner of a route's data, which determines the required grants.
enum MemoryScope {
    case user, tenant
    /// A write to a tenant's document whose response includes data from other writers, so it also needs read access.
    case merged
}

/// The input of a route, with the tenant and the user.
private struct Scoped<Input: JSONRecord>: SoormaBody {
    var input = Input(), tenancy = Tenancy()

    static var requestSchemaName: String? { Input.requestSchemaName }
    static var fields: [JSONField<Self>] { [.inline(\.input), .inline(\.tenancy)] }
}

extension Route<SoormaMemory> {
    static let memoryTag = Tag("Soorma: memory", label: "soorma_memory", readsAgent: false, dialect: .soorma)

    /// A route below `/v1/memory`. It checks the grants for the tenant and the user before the handler runs.
    static func memory<Input: JSONRecord, Output>(
        _ method: Method, _ path: String, _ summary: String, about: String = "", of scope: MemoryScope,
        traits: RequestTraits? = nil, statuses: KeyValuePairs<Int, String> = [:], audit: Audit? = nil,
        handler: @escaping @Sendable (inout SoormaMemory, Input, Tenancy, inout Transaction) throws -> Response<Output>
    ) -> Self {
        let writes = traits?.isWrite ?? (method != .get)
        let verbs = scope == .merged ? [true, false] : [writes]
        return Route(
            method, "/v1/memory/\(path)", summary, about: about, tag: memoryTag,
            needs: verbs.map { $0 ? .write(.memory) : .read(.memory) }, traits: traits, statuses: statuses, audit: audit
        ) { (memory, request: Scoped<Input>, tx) in
            var request = request
            try request.tenancy.addDefaults(tx)
            try tx.check(verbs.map { request.tenancy.need(writes: $0, wholeTenant: scope != .user) })
            if scope != .user { try memory.prepare(tx) }
            return try handler(&memory, request.input, request.tenancy, &tx)
        }
    }
}

/// Status descriptions that several routes share.
enum MemoryStatus {
    static let tooLong =
        "A value exceeds \(MemoryChanges.maximumValueBytes >> 10) KiB, or the whole document exceeds "
        + "\(MemoryChanges.maximumBytes >> 10) KiB."
    static let contentTooLong = "The content or the metadata exceeds 64 KiB."
    static let full = "A limit is reached; `message` names it."
    static let noContext = "There is no such context."
}

extension JSONType<Name?> {
    /// An optional short text, which may be empty.
    static let short = Self.optional(.name(bytes: 0...Name.maximumBytes))
}

extension Response {
    /// The response for a document that the request has just written.
    static func written(_ body: Body?, stamp: HybridTimestamp?) throws(NodeError) -> Self {
        guard let body else { throw NodeError(.internalError, "the document is missing after it was written") }
        return .ok(body, stamp: stamp)
    }

    /// A list without pages. Nil items are skipped.
    ///
    /// - Throws: 422 if it exceeds `Paging.maximumBytes`, since a client would take a truncated list for the whole.
    static func bulk<Item>(_ items: some Sequence<Item?>, _ meter: Meter) throws(NodeError) -> Self
    where Body == [Item] {
        var (out, type, count) = ([UInt8(ascii: "[")], Item.jsonType, 0)
        defer { meter.charge(steps: 100 * count, bytes: out.count) }
        for case let item? in items {
            if count > 0 { out.append(UInt8(ascii: ",")) }
            type.write(item, into: &out)
            guard out.count < Paging.maximumBytes else {
                throw .listTooLong("\(Paging.maximumBytes >> 20) MiB", fitting: count)
            }
            count += 1
        }
        out.append(UInt8(ascii: "]"))
        return .other(Reply(status: 200), Encoded<Body>(bytes: out))
    }
}

extension NodeError {
    static func listTooLong(_ maximum: String, fitting count: Int) -> Self {
        NodeError(.tooMuchWork, "the list would have more than \(maximum); set `limit` to \(count) or less")
    }
}
