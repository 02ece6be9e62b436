import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// The `ChatChanges` of a chat, by `ChatKey`.
    static let chatChanges = DocumentKind(rawValue: "chat-changes")
}

/// The changes of one chat that some node may not have yet, and the values of its fields that follow from them.
///
/// A change writes the chat's fields, where the last writer wins, and also a `ChatChange` under a key of its own. The fields
/// are right unless a change is disputed. Readers then take the values that `StrongRemoval` finds, and `ChatRepairs` writes
/// them. It removes the changes once every member has them.
struct ChatChanges: Sendable {
    private static let table = Table(.chatChanges, "change", ChatChange.jsonType)

    /// The fields whose stored values do not decide, with the values that do.
    private(set) var disputedFields: [Name: ChatChange.Version?] = [:]
    /// In the order of their ids, each with the stamp of its record. Only `load` reads them.
    private(set) var all: [(change: ChatChange, recorded: HybridTimestamp)] = []
    private(set) var verdicts = StrongRemoval([])
    private var position = DocumentMap.ReadPosition()

    init() {}

    init(of key: Name, in documents: borrowing DocumentMap) throws(NodeError) { try follow(key, in: documents) }

    // MARK: - Reading

    /// Updates `disputedFields`. That takes constant time if a change has seen all others, and found no dispute.
    mutating func follow(_ key: Name, in documents: borrowing DocumentMap) throws(NodeError) {
        let document = DocumentKind.chatChanges.name(key)
        guard documents.exists(document) else { return self = ChatChanges() }
        var (last, isRead) = ([UInt8](), false)
        documents.readFields(of: document, after: { _, _ in exchange(&isRead, with: true) }) { _, value, _ in
            last = value.array
        }
        let extent = try ChatChange.jsonType.read(stored: last, at: "of a change of a chat").undisputedExtent
        if extent == Self.extent(of: document, in: documents) {
            disputedFields = [:]
        } else {
            try load(key, in: documents)
        }
    }

    /// Identifies the set of changes, among those that include a given one and all that it has seen.
    private static func extent(of document: String, adding count: Int = 0, in documents: borrowing DocumentMap)
        -> String
    {
        "\(documents.fieldCount(of: document) + count) since \(documents.revision(of: document)?.floor ?? 0)"
    }

    /// Reads the changes that were written since the last call, and judges all.
    mutating func load(_ key: Name, in documents: borrowing DocumentMap) throws(NodeError) {
        let document = DocumentKind.chatChanges.name(key)
        var fields = documents.fields(of: document, after: &position)
        if fields == nil {
            self = ChatChanges()
            fields = documents.fields(of: document, after: &position)
        }
        guard let fields, !fields.isEmpty else { return disputedFields = verdicts.disputedFields }
        for entry in try Self.table.entries(in: fields) {
            all.insert((entry.value, entry.field.stamp), at: all.partitionPoint { $0.change.id > entry.value.id })
        }
        verdicts = StrongRemoval(all.map(\.change))
        disputedFields = verdicts.disputedFields
    }

    /// The document that has a field of a chat.
    static func document(with field: Name, of key: Name) -> String {
        (field.text == TurnState.rulesField.name ? DocumentKind.turn : .chat).name(key)
    }

    /// The value of a field that counts.
    func version(of field: Name, of key: Name, in documents: borrowing DocumentMap) -> ChatChange.Version? {
        if let version = disputedFields[field] { return version }
        return documents.field(field.text, of: Self.document(with: field, of: key)).map {
            ChatChange.Version(text: String(decoding: $0.value, as: UTF8.self), stamp: $0.stamp)
        }
    }

    func value<Value>(of field: Stored<Value>, of key: Name, in documents: borrowing DocumentMap) throws(NodeError)
        -> Value?
    {
        guard let version = version(of: Name(field.name), of: key, in: documents) else { return nil }
        return try field.value(in: [DocumentMap.Field(name: field.name, value: version.bytes, stamp: version.stamp)])
    }

    // MARK: - Writing

    /// Stores a change that this node has just made. Call `load` first.
    func record(_ change: ChatChange, in key: Name, _ tx: inout Transaction) throws(NodeError) {
        let document = DocumentKind.chatChanges.name(key)
        var (change, heads) = (change, [ReplicaID: HybridTimestamp]())
        for earlier in all { heads[earlier.change.id.replica] = earlier.change.id }
        change.seen = heads.values.sorted()
        if !verdicts.isDisputed { change.undisputedExtent = Self.extent(of: document, adding: 1, in: tx.documents) }
        try tx.set(Self.table[Name(change.id.description)], in: key, to: change)
    }

    /// The number of changes, from the oldest on, that every member has, and that all later ones have seen.
    func settledCount(throughMs settledMs: UInt64) -> Int {
        var count = all.prefix { $0.recorded.milliseconds < settledMs }.count
        var heads: [ReplicaID: [HybridTimestamp]] = [:]
        for (change, _) in all[..<count] { heads[change.id.replica, default: []].append(change.id) }
        var at = all.count
        while at > count, count > 0 {
            let later = all[at - 1].change
            guard !heads.values.allSatisfy({ $0.last.map(later.hasSeen) ?? true }) else {
                at -= 1
                continue
            }
            count -= 1
            heads[all[count].change.id.replica]?.removeLast()
        }
        return count
    }
}
