import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The output, questions and answers of a task that refer to blobs. These events are deleted with their task or
/// execution, because the history would otherwise keep its files.
///
/// The container `attachments/DOCUMENT` has a field `LOG/SEQUENCE` for each event. It is separate from the work's
/// document, so that it outlives that, whichever node deletes it and for whatever reason. A field's value is the
/// creation stamp of the work that its writer knew, because a partitioned node may publish after the deletion.
enum Attachments {
    static let kind = DocumentKind(rawValue: "attachments")
    /// The kinds of documents that contain tasks.
    static let workKinds = [DocumentKind.task, DocumentKind(rawValue: "execution")]
    /// Limits the memory that a worker can take from the owner of a document. Further events stay until a purge.
    static let maximumCount = DocumentMap.maximumChanges
    private static let creation = JSONType<HybridTimestamp>.stamp

    /// Records an event that has just been published, if its data refers to a blob.
    static func add(
        _ event: EntryName?, with data: JSONValue, to work: String, created: HybridTimestamp, _ tx: inout Transaction
    ) {
        guard let event, data.hasBlobReference, case let list = kind.name(Name(work)),
            tx.documents.fieldCount(of: list) < maximumCount
        else { return }
        let field = DocumentMap.Change.set(field: "\(event.log)/\(event.sequence)", value: creation.encoded(created))
        do throws(NodeError) { try tx.put(list, [field], for: Owner(tx.documents.owner(of: work))) } catch {
            tx.report(error, while: "recording a file of \(work.shown)")
        }
    }

    /// The key of the attachments that a change may have left without their work.
    static func key(affectedBy change: Change, _ tx: borrowing Transaction) -> Name? {
        guard case .document(let workKind, let id) = change, workKinds.contains(workKind),
            case let key = Name(workKind.name(id)), tx.exists(kind, key)
        else { return nil }
        return key
    }

    /// Deletes the events of deleted work, and spares those of new work with the same id.
    static func reconcile(_ key: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let (list, removal) = (kind.name(key), tx.documents.lastRemoval(of: key.text))
        guard removal != nil || !tx.documents.exists(key.text) else { return .onChange }
        let fields = tx.documents.fields(of: list).filter { field in
            guard let removal else { return true }
            return ((try? creation.read(stored: field.value, at: list)) ?? field.stamp) <= removal
        }.prefix(maximumCount)
        guard let first = fields.first else { return .onChange }
        guard tx.cluster.coordinator(of: list, preferred: nil) == tx.cluster.me else {
            return NextCheck(atMs: nil, isLive: true)
        }
        let owner = Owner(tx.documents.owner(of: first.name, in: list))
        tx.retention.deleteEverywhere(fields.compactMap { event(named: $0.name) })
        try tx.put(list, fields.map { .expire(field: $0.name, written: $0.stamp) }, for: owner)
        return .onChange
    }

    private static func event(named field: String) -> EntryName? {
        let parts = field.split(separator: "/")
        guard parts.count == 2, let log = ReplicaID(text: String(parts[0])), let sequence = UInt64(parts[1]) else {
            return nil
        }
        return EntryName(log: log, sequence: sequence)
    }
}
