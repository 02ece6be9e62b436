import CRDT
import Engine
import JSON
import Soorma

/// The fields by which plans, plan contexts or sessions are filtered and sorted. A list scans this table, and reads only
/// the documents that it returns.
struct SummaryTable: Sendable {
    /// Texts are stored as digests, so that the time of a scan does not depend on their length.
    struct Row: Sendable {
        let key: Name
        /// The digest of `key`. A plan and its context have the same.
        let id: UUID
        let tenant: UUID
        var created = HybridTimestamp.never, updated = HybridTimestamp.never
        var user: UUID?
        /// The `id` of the session.
        var session: UUID?
        var status: (value: UUID, stamp: HybridTimestamp)?
    }

    private let kind: DocumentKind
    private(set) var rows: [Row] = []
    /// The index of each row, by its id.
    private(set) var slots: [UUID: Int] = [:]

    init(_ kind: DocumentKind) { self.kind = kind }

    static func digest(_ text: Name) -> UUID { UUID(digestOf: [text.text]) }

    /// The digest of a field that has this text as its JSON value.
    static func digest(value text: Name) -> UUID { digest(Name(bytes: text.encoded())) }

    mutating func follow(_ step: DocumentIndex.Step, _ tx: borrowing Transaction) {
        switch step {
        case .cleared: (rows, slots) = ([], [:])
        case .read(let key): read(key, tx)
        }
    }

    private mutating func read(_ key: Name, _ tx: borrowing Transaction) {
        var row = Row(key: key, id: Self.digest(key), tenant: Self.digest(Tenancy.tenantKey(of: key)))
        let name = Array(kind.name(key).utf8)
        let created = tx.documents.readFields(of: name.span.bytes, inOrder: false) { field, value, stamp in
            row.updated = max(row.updated, stamp)
            if field.isEqual(to: "userId") {
                row.user = Self.digest(Name(value.string))
            } else if field.isEqual(to: "status") {
                row.status = (Self.digest(Name(value.string)), stamp)
            } else if field.isEqual(to: "sessionId") {
                // The index of plans reports a value that cannot be read.
                let session = try? JSONType.anyName.read(value, of: field)
                row.session = session.map { Self.digest(Tenancy.key($0, besides: key)) }
            }
        }
        tx.meter.charge(steps: 60, bytes: 8 * name.count)
        guard let created else { return remove(row.id) }
        (row.created, row.updated) = (created, max(created, row.updated))
        if let slot = slots[row.id] {
            rows[slot] = row
        } else {
            slots[row.id] = rows.count
            rows.append(row)
        }
    }

    private mutating func remove(_ id: UUID) {
        guard let slot = slots.removeValue(forKey: id), let last = rows.popLast(), slot < rows.count else { return }
        rows[slot] = last
        slots[last.id] = slot
    }

    /// The `limit` matching rows with the latest stamps, latest first. A request without a user sees the rows of all
    /// users of its tenant. Both closures take the index of a row.
    func latest(
        _ limit: Int, of tenancy: Tenancy, by stamp: (Int) -> HybridTimestamp,
        where matches: (Int) -> Bool = { _ in true }
    ) -> [(stamp: HybridTimestamp, key: Name)] {
        let tenant = Self.digest(Tenancy.key(tenancy.tenant))
        let user = tenancy.user == Tenancy.defaultUser ? nil : Self.digest(value: tenancy.user)
        var found: [(stamp: HybridTimestamp, key: Name)] = []
        var cutoff = HybridTimestamp.never
        // New rows are appended, so starting at the end raises the cutoff early.
        for slot in rows.indices.reversed() where rows[slot].tenant == tenant {
            guard user == nil || rows[slot].user == user, stamp(slot) >= cutoff, matches(slot) else { continue }
            found.append((stamp(slot), rows[slot].key))
            guard found.count / 2 >= limit else { continue }
            found.sort { $0 > $1 }
            found.removeSubrange(limit...)
            cutoff = found[limit - 1].stamp
        }
        return Array(found.sorted { $0 > $1 }.prefix(limit))
    }
}
