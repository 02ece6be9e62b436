import CRDT
import Engine
import JSON
import Soorma

/// The kinds of documents that the memory service stores, besides `taskContext`. Their keys are the tenant and an id.
extension DocumentKind {
    /// What a planner stores about a plan.
    package static let planContext = DocumentKind(rawValue: "plan-context")
    package static let plan = DocumentKind(rawValue: "plan")
    static let session = DocumentKind(rawValue: "session")
    /// The working memory of a plan.
    static let working = DocumentKind(rawValue: "working")
    static let knowledge = DocumentKind(rawValue: "knowledge")
    static let procedure = DocumentKind(rawValue: "procedure")
    /// What an agent and a user have said to each other.
    static let episodes = DocumentKind(rawValue: "episodes")
}

/// A document of the memory service. The values of its fields are JSON.
package struct MemoryDocument: Sendable {
    /// By the bytes of their names.
    let fields: [DocumentMap.Field]
    package let created: HybridTimestamp
    /// When a field was last written.
    package let updated: HybridTimestamp
    private let name: String
    private let leads: Leads

    /// The wall time of a stamp, in milliseconds since the Unix epoch.
    package func wallMs(_ stamp: HybridTimestamp) -> UInt64 { leads.wallMs(of: stamp) }

    /// Reads the document of a name; nil if it does not exist.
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
    /// - Throws: `NodeError.unreadable` for a value of another shape.
    package func value<Value>(_ field: String, _ type: JSONType<Value>) throws(NodeError) -> Value? {
        guard let bytes = self[field] else { return nil }
        return try type.read(stored: bytes, at: "\(field) of \(name)")
    }

    /// The fields whose names begin with a prefix, by the rest of their names.
    func entries(_ prefix: StaticString) -> [(key: Name, value: [UInt8])] {
        fields.filter { $0.name.utf8.starts(with: "\(prefix)".utf8) }
            .map { (Name($0.name.dropping(bytes: prefix.utf8CodeUnitCount)), $0.value) }
    }
}

/// What a request writes to a document of the memory service: only what differs from what is there.
struct MemoryChanges {
    /// The most bytes of one value.
    static let maximumValueBytes = 512 << 10
    /// The most bytes of a document that is shown as a whole: SDKs send it back whole, and a request may have 1 MiB.
    static let maximumBytes = 896 << 10

    /// The document as it is; nil if it does not exist.
    let old: MemoryDocument?
    private var list: [DocumentMap.Change] = []
    private var byteCount: Int
    private var onlyRemoves = true

    init(_ old: MemoryDocument?) {
        self.old = old
        byteCount = old?.byteCount ?? 0
    }

    /// Sets a field. The same value is written again only with `always`.
    mutating func set(_ name: String, _ value: [UInt8], always: Bool = false) throws(NodeError) {
        let before = old?[name]
        guard always || before != value else { return }
        try Self.check(value, name)
        byteCount += value.count - (before?.count ?? -name.utf8.count)
        guard byteCount <= Self.maximumBytes else {
            throw NodeError(
                .tooLarge,
                "all of it may have \(Self.maximumBytes) bytes, and would have more with "
                    + "\(name.shown); remove what is no longer needed, or keep it in working memory")
        }
        list.append(.set(field: name, value: value))
        onlyRemoves = false
    }

    static func check(_ value: [UInt8], _ name: String) throws(NodeError) {
        guard value.count > maximumValueBytes else { return }
        throw NodeError(
            .tooLarge,
            "\(name.shown): one value may have \(maximumValueBytes) bytes, and this one has \(value.count); "
                + "spread it over several keys, or keep it elsewhere and name it here")
    }

    /// Sets a field, unless the value is nil.
    mutating func set(_ name: String, to value: (some JSONRepresentable)?) throws(NodeError) {
        if let value { try set(name, value.encoded()) }
    }

    /// The same for a field that a new document has even if the value is nil.
    mutating func set<Value: JSONRepresentable>(_ name: String, to value: Value?, initially: Value) throws(NodeError) {
        try set(name, to: value ?? (old == nil ? initially : nil))
    }

    mutating func unset(_ name: String) {
        guard let before = old?[name] else { return }
        byteCount -= name.utf8.count + before.count
        list.append(.unset(field: name))
    }

    /// The changes for one write; none if nothing differs. A removed field leaves no time, so if fields are only
    /// removed, `touched` is written to show when.
    var finished: [DocumentMap.Change] {
        guard old != nil, !list.isEmpty, onlyRemoves else { return list }
        return list + [.set(field: "touched", value: Array("true".utf8))]
    }
}

/// A response that shows a document. The values of its fields are copied, not parsed.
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
