import CRDT
import Engine
import JSON
import Soorma

/// The document kinds of the memory service, in addition to `taskContext`. Every key starts with the tenant.
extension DocumentKind {
    /// A planner's stored state for a plan.
    package static let planContext = DocumentKind(rawValue: "plan-context")
    package static let plan = DocumentKind(rawValue: "plan")
    static let session = DocumentKind(rawValue: "session")
    /// The working memory of a plan.
    static let working = DocumentKind(rawValue: "working")
    static let knowledge = DocumentKind(rawValue: "knowledge")
    static let procedure = DocumentKind(rawValue: "procedure")
    /// The conversation between an agent and a user.
    static let episodes = DocumentKind(rawValue: "episodes")
}

/// A document of the memory service. The values of its fields are JSON.
package struct MemoryDocument: Sendable {
    /// Sorted bytewise by name.
    let fields: [DocumentMap.Field]
    package let created: HybridTimestamp
    /// When a field was last written.
    package let updated: HybridTimestamp
    private let name: String
    private let leads: Leads

    /// The wall time of a stamp, in milliseconds since the Unix epoch.
    package func wallMs(_ stamp: HybridTimestamp) -> UInt64 { leads.wallMs(of: stamp) }

    /// Returns nil if the document does not exist.
    package init?(_ name: String, _ documents: borrowing DocumentMap) {
        guard let created = documents.created(name) else { return nil }
        (self.name, self.created, leads) = (name, created, documents.leads)
        fields = documents.fields(of: name)
        updated = fields.reduce(created) { max($0, $1.stamp) }
    }

    /// The size of all names and values.
    package var byteCount: Int { fields.reduce(0) { $0 + $1.name.utf8.count + $1.value.count } }

    /// The JSON of a field; nil if the document has no such field.
    package subscript(name: String) -> [UInt8]? {
        let at = fields.partitionPoint { !$0.name.utf8.lexicographicallyPrecedes(name.utf8) }
        return at < fields.count && fields[at].name.isSame(as: name) ? fields[at].value : nil
    }

    /// The value of a field; nil if the document has no such field.
    ///
    /// - Throws: `NodeError.unreadable` if the value does not have this type.
    package func value<Value>(_ field: String, _ type: JSONType<Value>) throws(NodeError) -> Value? {
        guard let bytes = self[field] else { return nil }
        return try type.read(stored: bytes, at: "\(field) of \(name)")
    }

    /// The fields whose names begin with a prefix, keyed by the rest of the name.
    func entries(_ prefix: StaticString) -> [(key: Name, value: [UInt8])] {
        fields.filter { $0.name.utf8.starts(with: "\(prefix)".utf8) }
            .map { (Name($0.name.dropping(bytes: prefix.utf8CodeUnitCount)), $0.value) }
    }
}

/// Collects a request's changes to a memory document. It skips unchanged values and enforces the size limits.
struct MemoryChanges {
    static let maximumValueBytes = 512 << 10
    /// The size limit of a document that is returned whole. SDKs send it back whole, and requests are limited to 1 MiB.
    static let maximumBytes = 896 << 10

    /// The current document; nil if it does not exist.
    let old: MemoryDocument?
    private var list: [DocumentMap.Change] = []
    private var byteCount: Int
    private var onlyRemoves = true

    init(_ old: MemoryDocument?) {
        self.old = old
        byteCount = old?.byteCount ?? 0
    }

    /// Sets a field. An unchanged value is written only if `always` is true.
    mutating func set(_ name: String, _ value: [UInt8], always: Bool = false) throws(NodeError) {
        let before = old?[name]
        guard always || before != value else { return }
        try Self.check(value, name)
        byteCount += value.count - (before?.count ?? -name.utf8.count)
        guard byteCount <= Self.maximumBytes else {
            throw NodeError(
                .tooLarge,
                "the document may have at most \(Self.maximumBytes) bytes, and \(name.shown) would exceed that limit; "
                    + "remove unused data, or move it to working memory")
        }
        list.append(.set(field: name, value: value))
        onlyRemoves = false
    }

    static func check(_ value: [UInt8], _ name: String) throws(NodeError) {
        guard value.count > maximumValueBytes else { return }
        throw NodeError(
            .tooLarge,
            "\(name.shown): a value may have at most \(maximumValueBytes) bytes, and this one has \(value.count); "
                + "spread it over several keys, or upload it as a blob and store the reference")
    }

    /// Sets a field, unless the value is nil.
    mutating func set(_ name: String, to value: (some JSONRepresentable)?) throws(NodeError) {
        if let value { try set(name, value.encoded()) }
    }

    /// Sets a field. If the value is nil, a new document gets `initially` and an existing one is left unchanged.
    mutating func set<Value: JSONRepresentable>(_ name: String, to value: Value?, initially: Value) throws(NodeError) {
        try set(name, to: value ?? (old == nil ? initially : nil))
    }

    mutating func unset(_ name: String) {
        guard let before = old?[name] else { return }
        byteCount -= name.utf8.count + before.count
        list.append(.unset(field: name))
    }

    /// The changes for one write; empty if nothing differs. Removing a field leaves no timestamp, so a write that only
    /// removes fields also sets `touched` to advance the document's update time.
    var finished: [DocumentMap.Change] {
        guard old != nil, !list.isEmpty, onlyRemoves else { return list }
        return list + [.set(field: "touched", value: Array("true".utf8))]
    }
}

/// A response that is built from a document. Field values are copied without parsing.
protocol DocumentView: JSONView {
    /// The tenant and the id.
    var key: Name { get }
    var document: MemoryDocument { get }
}

extension JSONField where Record: DocumentView {
    /// A field of the document. `json` is its value if it is not set.
    static func stored<Value>(_ name: String, _ type: JSONType<Value>, default json: String) -> Self {
        .computed(name, { $0.document[name] ?? Array(json.utf8) }, type.copied)
    }

    static func storedOrNull<Value>(_ name: String, _ type: JSONType<Value>) -> Self {
        stored(name, .nullable(type), default: "null")
    }

    static var tenant: Self { .computed("tenantId", { Tenancy.parts($0.key)[0] }, .anyName) }

    static func id<Value>(_ name: String, _ type: JSONType<Value>) -> Self {
        .computed(name, { (Tenancy.parts($0.key).last ?? "").encoded() }, type.copied)
    }

    static func time(_ name: String, _ stamp: @escaping @Sendable (Record) -> HybridTimestamp) -> Self {
        .computed(name, { $0.document.wallMs(stamp($0)) }, .time)
    }

    static var createdAt: Self { time("createdAt") { $0.document.created } }
    static var updatedAt: Self { time("updatedAt") { $0.document.updated } }
}
