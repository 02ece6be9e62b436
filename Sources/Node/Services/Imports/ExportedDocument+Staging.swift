import CRDT
import Engine
import JSON
import Kit

/// Writes a task or an execution in two phases, because peers apply a request above `Cluster.maximumRequestBytes` in parts.
///
/// No reader sees the fields of a document that was not created. So the fields are *staged* first, and a small request
/// then creates all documents of the item. If that never follows, `Engine.removeOrphans` deletes the fields.
extension ExportedDocument {
    /// The field that has the stamp of the creation, and thereby its original time.
    private static let creationField = "staged"
    /// The fields of `OriginalTimes`, whose entries may be in any order.
    private static let timesField = "imported", timesPerField = 1 << 16

    /// Whether nodes would act on a part of its fields. The `ExportRule` of such a kind must not write staged fields again.
    var needsStaging: Bool { ["task", "execution"].contains(kind.rawValue) }

    /// Like `write(keepingTimes: true)`, without creating the document.
    func stage(_ tx: inout Transaction) throws(NodeError) {
        if tx.documents.hasOrphanedFields(name) { try tx.put(name, [.remove], for: owner) }
        var times: [[UInt8]] = []
        for (_, fields) in Dictionary(grouping: contents, by: \.stamp).sorted(by: { $0.key < $1.key }) {
            let stamp = try tx.put(name, fields.map { .set(field: $0.name, value: $0.value) }, for: fields[0].writer)
            times.append(Self.time(of: stamp, fields[0].wallMs))
        }
        for start in stride(from: 0, to: times.count, by: Self.timesPerField) {
            let part = Array(times[start...].prefix(Self.timesPerField).joined())
            try tx.put(name, [.set(field: "\(Self.timesField)/\(start)", value: part)], for: owner)
        }
    }

    func createFromStagedFields(_ tx: inout Transaction) throws(NodeError) {
        let stamp = try tx.put(name, [.create, Stored(kind, Self.creationField, .bool).set(true)], for: owner)
        let createdMs = contents.min { $0.stamp < $1.stamp }?.wallMs ?? tx.nowMs
        try tx.put(name, [.set(field: Self.timesField, value: Self.time(of: stamp, createdMs))], for: owner)
    }

    private static func time(of stamp: HybridTimestamp, _ wallMs: UInt64) -> [UInt8] {
        var bytes: [UInt8] = []
        bytes.append(littleEndian: stamp.time)
        bytes.append(littleEndian: wallMs)
        return bytes
    }
}

extension ExportedDocument.Field {
    fileprivate var writer: Owner {
        var head = self
        head.value = []
        return Owner(key: Name(head.json["owner"]?.string ?? ""))
    }
}
