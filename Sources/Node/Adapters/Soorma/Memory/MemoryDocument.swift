import CRDT
import Engine
import JSON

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
    private let leads: Leads

    /// The wall time of a stamp, in milliseconds since the Unix epoch.
    package func wallMs(_ stamp: HybridTimestamp) -> UInt64 { leads.wallMs(of: stamp) }
    /// The same as JSON.
    func time(_ stamp: HybridTimestamp) -> [UInt8] { JSONValue.time(wallMs(stamp)).encoded() }

    /// Reads the document of a name; nil if it does not exist.
    package init?(_ name: String, _ documents: borrowing DocumentMap) {
        guard let created = documents.created(name) else { return nil }
        (self.created, leads) = (created, documents.leads)
        fields = documents.fields(of: name)
        updated = fields.reduce(created) { max($0, $1.stamp) }
    }

    /// The size of all names and values.
    package var byteCount: Int { fields.reduce(0) { $0 + $1.name.utf8.count + $1.value.count } }

    /// The JSON of a field; nil if the document has no such field.
    package subscript(name: String) -> [UInt8]? {
        var (low, high) = (0, fields.count)
        while low < high {
            let middle = (low + high) / 2
            if fields[middle].name.utf8.lexicographicallyPrecedes(name.utf8) { low = middle + 1 } else { high = middle }
        }
        return low < fields.count && fields[low].name.isSame(as: name) ? fields[low].value : nil
    }

    /// The JSON of a field, or this JSON if the document has no such field.
    subscript(name: String, default json: String) -> [UInt8] { self[name] ?? Array(json.utf8) }

    /// The value of a field; nil if the document has no such field.
    package func value(_ name: String) -> JSONValue? { self[name].flatMap { try? JSONValue($0) } }
    /// The text of a field; nil if the document has no such field, or no text in it.
    package func text(_ name: String) -> String? { value(name)?.string }

    /// The fields whose names begin with a prefix, by the rest of their names.
    func members(_ prefix: StaticString) -> [(key: String, value: [UInt8])] {
        fields.filter { $0.name.utf8.starts(with: "\(prefix)".utf8) }
            .map { ($0.name.dropping(bytes: prefix.utf8CodeUnitCount), $0.value) }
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
                status: 413,
                message: "all of it may have \(Self.maximumBytes) bytes, and would have more with "
                    + "\(name.prefix(64)); remove what is no longer needed, or keep it in working memory")
        }
        list.append(.set(field: name, value: value))
        onlyRemoves = false
    }

    /// Refuses a value that is too long.
    static func check(_ value: [UInt8], _ name: String) throws(NodeError) {
        guard value.count > maximumValueBytes else { return }
        throw NodeError(
            status: 413,
            message:
                "\(name.prefix(64)): one value may have \(maximumValueBytes) bytes, and this one has \(value.count); "
                + "spread it over several keys, or keep it elsewhere and name it here")
    }

    /// Sets a field to a text; with nil it stays as it is.
    mutating func set(_ name: String, text: String?) throws(NodeError) { if let text { try set(name, text.json) } }

    /// Sets a field to an object. With nil it stays as it is, and is empty at first.
    mutating func set(_ name: String, object: [(key: String, value: JSONValue)]?) throws(NodeError) {
        if let object = object ?? (old == nil ? [] : nil) { try set(name, JSONValue.object(object).encoded()) }
    }

    /// Removes a field.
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

extension String {
    /// The text as JSON.
    var json: [UInt8] { JSONValue.string(self).encoded() }
}

extension [UInt8] {
    /// An object whose values are at hand as JSON; nil stands for null.
    init(object members: [(key: String, value: [UInt8]?)]) {
        self.init()
        var object = JSONObjectWriter(&self)
        for (key, value) in members { object.add(key, json: value ?? Array("null".utf8), into: &self) }
        object.close(into: &self)
    }

    /// An array of values that are at hand as JSON, cut where a list may end. Empty values are left out.
    init(array values: some Sequence<[UInt8]>) {
        self = [UInt8(ascii: "[")]
        for value in values where !value.isEmpty {
            guard count < Paging.maximumBulkBytes else { break }
            if count > 1 { append(UInt8(ascii: ",")) }
            self += value
        }
        append(UInt8(ascii: "]"))
    }
}
