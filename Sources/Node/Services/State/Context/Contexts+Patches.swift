import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// The `RecentPatches` of a key, in a field for each node.
    static let contextPatches = DocumentKind(rawValue: "context-patches")
}

extension Contexts.Key {
    /// No namespace contains it.
    private static let separator = ".."

    /// The key of the document with its patches.
    var patchesKey: Name { Name(namespace.text + Self.separator + name.text) }
    var patchesDocument: String { DocumentKind.contextPatches.name(patchesKey) }

    init(patchesKey: Name) {
        let (bytes, dot) = (patchesKey.bytes, UInt8(ascii: "."))
        let end = bytes.indices.dropLast().first { bytes[$0] == dot && bytes[$0 + 1] == dot } ?? bytes.count
        self.init(Name(bytes: bytes[..<end]), Name(bytes: bytes.dropFirst(end + 2)))
    }

    func patches(of base: String, in documents: borrowing DocumentMap) throws(NodeError) -> RecentPatches {
        RecentPatches(
            try Contexts.patchTable.entries(in: documents.fields(of: patchesDocument)).flatMap(\.value), of: base)
    }

    /// Adds the patches to a stored entry that its writer did not have.
    func complete(_ entry: inout Contexts.Entry, in documents: borrowing DocumentMap) throws(NodeError) {
        guard var coverage = entry.patched else { return }
        let patches = try patches(of: coverage.base, in: documents)
        entry.latePatches = patches.missing(from: coverage).reduce(0) { $0 &+ XXH64.avalanche($1.time) }
        patches.complete(&entry.value, &coverage)
        entry.patched = coverage
    }
}

/// Storing the `RecentPatches` of keys, and removing them once every member has them.
extension Contexts {
    fileprivate static let patchTable = Table<[RecentPatches.Patch]>(.contextPatches, "node", .record)

    /// The hybrid time up to which every member has all patches. A patch's time is a little earlier than its write.
    private static func settledTime(_ tx: borrowing Transaction) -> UInt64 {
        (max(tx.cluster.stability.settledMs, 1_000) - 1_000) << 16
    }

    /// Makes an entry the result of a patch of `old`. Returns the write to the key's patches, unless no other node needs it.
    static func record(
        _ changes: JSONValue, of key: Key, after old: Entry, in entry: inout Entry, _ tx: inout Transaction
    ) throws(NodeError) -> DocumentMap.Change? {
        guard changes.mergedMembers != nil, !tx.cluster.isOnlyMember, tx.cluster.has(.recordedChanges) else {
            return nil
        }
        var coverage = old.patched ?? RecentPatches.Coverage(base: old.digest)
        let (node, settled) = (Name(tx.cluster.me.description), settledTime(tx))
        let time = max(tx.cluster.uniqueStamp().time, coverage.lastTime + 1)
        let patch = RecentPatches.Patch(node: node, time: time, agent: entry.agent, changes: changes, after: coverage)
        let own = try key.patches(of: coverage.base, in: tx.documents).own(adding: patch, settled: settled)
        coverage.include(patch)
        coverage.includeAll(through: settled)
        entry.patched = coverage
        return patchTable[node].set(own)
    }

    /// Reports the patches of a key that have lost, and removes those that no reader needs any more.
    mutating func settlePatches(_ patchesKey: Name, isDue: Bool, _ tx: inout Transaction) throws(NodeError) -> NextCheck
    {
        let key = Key(patchesKey: patchesKey)
        let fields = tx.documents.fields(of: key.patchesDocument)
        guard let oldestMs = fields.map(\.stamp.milliseconds).min() else { return .onChange }
        tx.meter.charge(steps: 3 * fields.parseSteps)
        if var entry = try key.field.value(of: key.namespace, tx), let coverage = entry.patched, fields.count > 1 {
            let patches = try key.patches(of: coverage.base, in: tx.documents)
            try key.complete(&entry, in: tx.documents)
            for (lost, rival) in isDue ? [] : patches.overruled(in: entry.value) {
                Self.report(lost, by: rival, of: key, &tx)
            }
            // The key's next write includes the missing ones. A write of this node could undo a concurrent deletion.
            if !patches.missing(from: coverage).isEmpty { return .onChange }
        }
        guard tx.cluster.coordinator(of: key.patchesDocument, preferred: nil) == tx.cluster.me else {
            return NextCheck(atMs: nil, isLive: true)
        }
        let settled = fields.filter { $0.stamp.time <= Self.settledTime(tx) }
        guard !settled.isEmpty else { return .untilSettled(oldestMs, tx) }
        try tx.put(key.patchesDocument, settled.map { .expire(field: $0.name, written: $0.stamp) })
        return .onChange
    }

    private static func report(
        _ lost: RecentPatches.Patch, by rival: RecentPatches.Patch, of key: Key, _ tx: inout Transaction
    ) {
        let field = patchTable[lost.node].name
        guard let log = tx.documents.field(field, of: key.patchesDocument)?.stamp.replica else { return }
        var write = LostWrite(
            key.field.name, of: key.document, at: HybridTimestamp(time: lost.time, replica: log),
            value: Entry(value: lost.changes, agent: lost.agent).encoded(), rival: Entry(value: rival.changes).encoded()
        )
        write.agent = lost.agent
        tx.cluster.report(write)
    }

    /// Replaces the stored entries of a lost write by its value; nil if the value, or each field of a patch, has survived.
    static func interpret(_ write: LostWrite, _ documents: DocumentMap) -> LostWrite? {
        func entry(_ bytes: [UInt8]?) -> Entry? {
            bytes.flatMap { try? Entry.jsonType.read(stored: $0, at: "of shared context") }
        }
        guard let lost = entry(write.value) else { return write }
        if let rival = entry(write.rival) {
            if lost.value.means(rival.value) { return nil }
            if let base = lost.patched?.base, base == rival.patched?.base { return nil }
        }
        var shown = write
        let isDeleted = documents.value(of: write.field, in: write.document) == nil
        (shown.agent, shown.value) = (
            lost.agent, isDeleted ? Array("erased".utf8) : lost.value.describingBlobs.encoded()
        )
        return shown
    }
}
