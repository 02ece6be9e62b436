import CRDT
import Engine
import JSON
import ServiceKit

/// Writes a task or an execution in two phases, because peers apply a request above `Cluster.maximumRequestBytes` in parts.
///
/// No reader sees the fields of a document that was not created. So the fields are *staged* first, and a small request
/// then creates all documents of the item. If that never follows, `Engine.sweep` deletes the fields.
extension ExportedDocument {
    /// The field that has the stamp of the creation, and thereby its original time.
    private static let creationField = "staged"

    /// Whether nodes would act on a part of its fields. The `ExportRule` of such a kind must not write staged fields again.
    var needsStaging: Bool { ["task", "execution"].contains(kind.rawValue) }

    /// Like `write(keepingTimes: true)`, without creating the document.
    func stage(_ tx: inout Transaction) throws(NodeError) {
        if tx.documents.hasOrphanedFields(name) { try tx.put(name, [.remove], for: owner) }
        var times = OriginalTimes()
        for (_, fields) in Dictionary(grouping: contents, by: \.stamp).sorted(by: { $0.key < $1.key }) {
            let stamp = try tx.put(name, fields.map { .set(field: $0.name, value: $0.value) }, for: fields[0].writer)
            times.add(stamp, fields[0].wallMs)
        }
        for change in times.changes(asContinuation: true) { try tx.put(name, [change], for: owner) }
    }

    func createFromStagedFields(_ tx: inout Transaction) throws(NodeError) {
        let stamp = try tx.put(name, [.create, Stored(kind, Self.creationField, .bool).set(true)], for: owner)
        var times = OriginalTimes()
        times.add(stamp, contents.min { $0.stamp < $1.stamp }?.wallMs ?? tx.nowMs)
        try tx.put(name, times.changes(), for: owner)
    }
}
